"""Periods in which a module holds the consensus model: in a validation, a checkpoint, and between two epochs.

**All hooks of a period see one model, and what they write and leave stays.** Ranks may write different values, such
as their own moving averages. Those are averaged before the batches. A checkpoint has their mean too::

    the consensus model replaces the replica
      hooks of on_validation_start and on_validation_epoch_start
      what they have written is averaged
      batches; what their forward passes change in parameters is undone
      hooks of on_validation_epoch_end and on_validation_end
      if the epoch ends: hooks of on_train_epoch_end, a checkpoint, hooks of on_train_epoch_start
    the replica returns, except for the tensors that no longer have the consensus model's values
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field

import torch
from torch import nn

from lightning_gossip.replica.consensus.model import Consensus
from lightning_gossip.replica.consensus.swap import without_max_norm
from lightning_gossip.replica.writes.record import Writes


@dataclass(eq=False)
class ConsensusContext:
    """Begins and ends on all ranks at the same time.

    Args:
        module: this rank's replica.
        consensus: consensus model of the replicas.
        build: builds a consensus model; the second argument is the reason, as text.
        writes: learns which parameters hooks have written.
        has_start_hooks: whether the script, on any rank, has a hook before the batches of a validation.
        has_batch_hooks: whether it has a hook around each of these batches.
        until_end: is closed whenever the replica is back.
    """

    module: nn.Module
    consensus: Consensus
    build: Callable[[Consensus, str], object]
    writes: Writes
    has_start_hooks: bool
    has_batch_hooks: bool
    until_end: ExitStack = field(default_factory=ExitStack)
    _written: Collection[str] = ()  # the parameters that the start hooks have changed
    _may_swap_back = False  # whether the module had other weights than the replica's when training hooks began

    def begin(self, reason: str) -> None:
        """Replace the replica by the consensus model, for a validation or a checkpoint; a collective."""
        self.build(self.consensus, reason)
        self.consensus.enter()
        self.consensus.share()

    def begin_between_epochs(self, reason: str) -> None:
        """Do the same for training hooks; a collective. If they only read, training keeps every bit."""
        may_swap_back = self.writes.is_on and bool(self.writes.changed_now())
        self.build(self.consensus, reason)
        self.consensus.enter()
        self.consensus.swap.is_exact = True
        self._may_swap_back = may_swap_back

    def before_batches(self) -> None:
        """Average what the start hooks have written; a collective."""
        if self.has_start_hooks:
            self.build_mean().load()
            self._written = self.consensus.swap.changed_parameters()

    def build_mean(self) -> Consensus:
        """Average the tensors that hooks have changed differently on the ranks, without loading them; a collective."""
        mean = Consensus(self.module)
        mean.may_be_equal = True
        mean.untrained = self.consensus.untrained
        self.build(mean, "what hooks have written")
        return mean

    def after_batches(self) -> None:
        """Undo what forward passes have changed in parameters, as far as no hook may have written them."""
        of_hooks = without_max_norm(self.module, dict(self.module.named_parameters())) if self.has_batch_hooks else ()
        self.consensus.swap.undo_forward_passes(except_for={*self._written, *of_hooks})

    def end(self) -> None:
        """Restore the replica, also after an error; does nothing if the module holds it."""
        written = self.consensus.leave()
        if not self._may_swap_back:  # else only a comparison with the last step can tell
            self.writes.by_hooks(written)
        self._may_swap_back = False
        self.until_end.close()

    def before_exception_hooks(self, swap_back: Callable[[], None] = lambda: None) -> None:
        """End a failed validation, unless an ``on_exception`` hook may have to take its weights out of the module.

        Args:
            swap_back: undoes the known swaps.
        """
        # An error of a failed device must not hide the cause. `end` tries again, and reports it.
        with suppress(RuntimeError):
            swap_back()
            if not self.consensus.swap.changed_parameters():
                self.end()


@contextmanager
def on_device(module: nn.Module, device: torch.device) -> Iterator[None]:
    """Move the module temporarily to ``device`` for collectives: after ``fit`` Lightning moves it to the CPU."""
    before, *others = [tensor.device for tensor in (*module.parameters(), *module.buffers())] or [device]
    if {before, *others} == {device}:
        yield
        return
    module.to(device)
    try:
        yield
    finally:
        module.to(before)
