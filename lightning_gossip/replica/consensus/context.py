"""Periods in which a module holds the consensus model: during a validation, and while a checkpoint is saved.

Callbacks may also replace weights around a validation. The replacements are undone in reverse order::

    hooks of on_validation_start              a callback may load its own average into the module
      consensus context begins                the module holds the mean over ranks of these weights
        hooks of on_validation_epoch_start    a callback may replace weights here too:
          second context begins               then the mean over ranks of those weights is validated
          batches                             what their forward passes change in parameters is undone
          second context ends
        hooks of on_validation_epoch_end
      consensus context ends
    hooks of on_validation_end                the module holds the replica; a checkpoint saved here has the validated
    model
      the validated model is released
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from lightning_gossip.replica.consensus.model import Consensus


@dataclass(eq=False)
class ConsensusContext:
    """Begins and ends on all ranks at the same time.

    Args:
        consensus: consensus model of the replicas.
        mean: mean over ranks of the weights that callbacks load at the start of a validation epoch.
        build: builds one of the two; the second argument is the reason, as text.
        gather: returns the given value of each rank.
        swaps: whether any callback, on any rank, has a hook at the start of a validation epoch.
    """

    consensus: Consensus
    mean: Consensus
    build: Callable[[Consensus, str], object]
    gather: Callable[[Any], list[Any]]
    swaps: bool
    _validated: Consensus | None = None  # the validated model, during the end hooks

    @property
    def open(self) -> bool:
        """Whether the module currently holds the consensus model."""
        return self.consensus.holds and self._validated is None

    @property
    def kept(self) -> bool:
        """Whether the model for a checkpoint is built already, because it is being validated or was just validated."""
        return self.open or self._validated is not None

    def changed_storages(self) -> frozenset[int]:
        """Return the addresses of the storages that the context changes; see :meth:`Consensus.changed_storages`."""
        return self.consensus.changed_storages() | self.mean.changed_storages()

    def copies(self) -> list[tuple[Tensor, Tensor]]:
        """Return the copies of parameters that the context holds; see :meth:`Consensus.copies`."""
        return self.consensus.copies() + self.mean.copies()

    @property
    def swapped(self) -> bool:
        """Whether the validated model is the mean of weights that callbacks loaded, not the mean of the replicas."""
        return self.mean.kept

    def before_start_hooks(self) -> None:
        """Prepare for the start hooks; called before the first one."""
        self.consensus.note()

    def after_start_hooks(self) -> None:
        """Begin the context; a collective."""
        self.build(self.consensus, "validation")
        self.consensus.enter()

    def after_epoch_start_hooks(self) -> None:
        """Build the mean of the weights that callbacks loaded at the start of the epoch, if they did; a collective."""
        if self.swaps and any(self.gather(self.consensus.changed())):
            self.build(self.mean, "what was swapped in for validation")
            self.mean.enter()

    def before_epoch_end_hooks(self, has_trained: bool) -> None:
        """Restore the weights that a callback loaded at the start of the epoch.

        Args:
            has_trained: whether a step was made. Before it, forward passes may initialize weights from data.
        """
        if has_trained:
            (self.mean if self.mean.holds else self.consensus).undo_forward_passes()
        self.mean.leave()

    def before_end_hooks(self) -> None:
        """End the context. If a callback's weights are still in the module, end it once they are removed."""
        self._validated = self.mean if self.mean.kept else self.consensus
        self.consensus.leave(final=False)

    def after_end_hooks(self) -> None:
        """End the context in any case, also after an error; does nothing outside of a validation."""
        self.mean.leave()
        self.consensus.leave()
        self._validated = None
        self.mean.forget()
        self.consensus.forget()

    def before_exception_hooks(self, swap_back: Callable[[], None] = lambda: None) -> None:
        """End the context as far as possible after a failed validation, before callbacks restore their weights.

        Args:
            swap_back: undoes the known swaps, which a comparison misses if a tensor is near the consensus model's.
        """
        # An error of a failed device must not hide the cause. `after_end_hooks` tries again, and reports it.
        with suppress(RuntimeError):
            self.mean.leave()
            swap_back()
            self.consensus.leave(final=False)

    @contextmanager
    def replica(self) -> Iterator[None]:
        """Restore the replica in the module within a ``with`` block."""
        with ExitStack() as stack:
            if self.open:
                stack.enter_context(self.mean.aside())
                stack.enter_context(self.consensus.aside())
            else:
                self.consensus.leave(final=False)
            yield

    @contextmanager
    def saving(self, hook: str) -> Iterator[None]:
        """Load the consensus model into the module while ``hook`` saves it; a collective if it must be built first."""
        if self.open:
            yield
        elif self._validated is not None:
            self.consensus.leave(final=False)
            with self._validated.again():
                yield
        else:
            self.consensus.note_save(hook)
            self.build(self.consensus, "a checkpoint")
            with self.consensus.loaded():
                yield


@contextmanager
def on_device(module: nn.Module, device: torch.device) -> Iterator[None]:
    """Move the module temporarily to ``device`` for collectives: after ``fit`` Lightning moves it to the CPU."""
    before, *others = [tensor.device for tensor in (*module.parameters(), *module.buffers())] or [device]
    if {before, *others} == {device}:  # in torch 2.9, each `to` gives FSDP's padded shards new memory
        yield
        return
    module.to(device)
    try:
        yield
    finally:
        module.to(before)
