"""Puts a consensus model into a module in place of its replica, and the replica back.

The replica returns only in the tensors that still have the consensus model's values, so what a script writes stays.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from torch import Tensor, nn

from lightning_gossip.replica.consensus.copies import Copy
from lightning_gossip.replica.consensus.modes import Modes
from lightning_gossip.replica.snapshots.flat import Lend


class Held(NamedTuple):
    """The consensus model as it was loaded, and the replica that it has replaced."""

    consensus: Copy
    replica: Copy


class Swap:
    """The swap of one module. Its methods do nothing while the module holds the replica.

    Attributes:
        held: None while the module holds the replica.
        is_exact: whether every change of a parameter counts. Otherwise a rounding error does not, such as that of a
            layer which merges its weights in ``eval()``.
    """

    def __init__(self, module: nn.Module, modes: Modes) -> None:
        self.held: Held | None = None
        self.is_exact = False
        self._module = module
        self._modes = modes

    def begin(self, consensus: Copy, lend: Lend) -> None:
        """Set the replica aside, in memory from ``lend``, and load ``consensus``."""
        with self._modes.training():
            self.held = Held(consensus, consensus.shared.copy(lend))
            consensus.restore()

    def make_exact(self) -> None:
        """Remove the rounding errors so far, and count every further change."""
        if self.held is None or self.is_exact:
            return
        consensus = self.held.consensus
        with self._modes.training():
            if rounded := consensus.changed(exactly=True):
                rounded -= consensus.changed(exactly=False)
                consensus.restore(except_for=consensus.views.keys() - rounded)
        self.is_exact = True

    def end(self) -> dict[str, Tensor]:
        """Restore the replica, except for changed tensors; return the consensus model's values of those parameters."""
        if self.held is None:
            return {}
        consensus, replica = self.held
        with self._modes.training():
            changed = consensus.changed(self.is_exact)
            of_rank_zero = consensus.others.views.keys()
            if not changed.isdisjoint(of_rank_zero):  # they belong together, as samples and their labels do
                changed |= of_rank_zero
            replica.restore(except_for=changed)
        self.held = None
        self.is_exact = False
        return {name: values for name, values in consensus.parameters.views.items() if name in changed}

    @contextmanager
    def aside(self) -> Iterator[None]:
        """Put what :meth:`end` would leave into the module within a ``with`` block."""
        if self.held is None:
            yield
            return
        consensus, replica = self.held
        with self._modes.training():
            changed = consensus.changed(self.is_exact)
            replica.restore(except_for=changed)
        try:
            yield
        finally:
            with self._modes.training():
                consensus.restore(except_for=changed)

    def changed_parameters(self) -> set[str]:
        """Return the names of the parameters that have changed since :meth:`begin`."""
        if self.held is None:
            return set()
        consensus = self.held.consensus
        with self._modes.training():
            return set(filter(consensus.is_parameter, consensus.changed(self.is_exact)))

    def undo_forward_passes(self, unless_replaced: bool = False, except_for: Collection[str] = ()) -> set[str]:
        """Restore the consensus model's parameters that have changed since :meth:`begin`; return their names.

        Args:
            unless_replaced: do nothing if all parameters have changed in which the replica differs, as they do when a
                model is loaded. Embeddings with ``max_norm`` are no sign of that.
            except_for: names of parameters to leave as they are.
        """
        changed = self.changed_parameters().difference(except_for)
        if not changed or self.held is None:
            return set()
        consensus, replica = self.held
        if unless_replaced and replica.parameters_unlike(consensus) <= without_max_norm(self._module, changed):
            return set()
        with self._modes.training():
            consensus.restore(except_for=consensus.views.keys() - changed)
        return changed

    def copies(self) -> list[tuple[Tensor, Tensor]]:
        """Return parameters of the module, each with a copy in host memory: the replica's or the consensus model's."""
        return [] if self.held is None else self.held.replica.pairs() + self.held.consensus.pairs()


def without_max_norm(module: nn.Module, names: Collection[str]) -> set[str]:
    """Return the names of parameters, except those of embeddings that change them in each forward pass."""
    layers = (layer for layer in module.modules() if getattr(layer, "max_norm", None) is not None)
    renormed = {id(p) for layer in layers for p in layer.parameters(recurse=False)}
    return set(names) - {name for name, p in module.named_parameters(remove_duplicate=False) if id(p) in renormed}
