"""Continues an epoch after the batches that its checkpoint has trained; Lightning would train the first ones again.

A sampler may draw its order from any random number generator, when its iterator is created or at the first batch. So a
checkpoint within an epoch has the random states of both moments, and the resumed epoch draws the same order again.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import islice
from typing import Any, TypedDict

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_gossip.batches.source import length_of, put_source, source_of
from lightning_gossip.checkpointing.random_state import restore_rng_state, rng_state
from lightning_gossip.trainer.internals import interruptions, loaders
from lightning_gossip.trainer.internals.names import pl

KEY = "data_order"
"""Key of a :class:`SavedOrder` in the state of Lightning's epoch loop."""


class RandomStates(TypedDict):
    """The states of a process's generators, and of those that its training loaders have of their own."""

    shared: dict[str, Any]
    own: list[Tensor]


class SavedOrder(TypedDict, total=False):
    """What decides the order of a rank's batches.

    Attributes:
        generators: the current states of the loaders' own generators.
        created, begun: the states before the epoch's iterator was created, and before its first batch. The second is
            None if nothing came between the two.
        indices: for each stateful loader whose sampler Lightning has wrapped, the epoch's samples; else None. Such a
            loader draws several orders when it is restored, and the wrapper hides the sampler's state from it.
    """

    generators: list[Tensor]
    created: RandomStates
    begun: RandomStates | None
    indices: list[Tensor | None]


class OrderRecorder:
    """Records the order of each epoch of one rank's ``fit``, and repeats that of a resumed one."""

    def __init__(self, trainer: pl.Trainer, closing: ExitStack) -> None:
        self._trainer = trainer
        self._drawn = SavedOrder()  # of the current epoch
        self._saved: SavedOrder | None = None  # from loading a checkpoint until its first epoch begins
        self._is_own = False
        self._to_load = 0  # of the trained batches, those that the loaders cannot skip
        self._current: RandomStates | None = None  # with which the resumed epoch trains on
        self._while_creating = closing.enter_context(ExitStack())
        self._in_epoch = closing.enter_context(ExitStack())

    def state(self) -> SavedOrder:
        """Return the state for a checkpoint."""
        generators = [generator.get_state() for generator in loaders.generators_of(self._trainer)]
        state = SavedOrder(generators=generators) if generators else SavedOrder()
        if interruptions.trained_batches(self._trainer):
            state.update(self._drawn)
            state["indices"] = list(map(loaders.wrapped_order, self._stateful_loaders()))
        return state

    def resume(self, saved: SavedOrder, is_own: bool) -> None:
        """Continue from ``saved``. Another rank's random states are not used: ranks may differ in them on purpose."""
        self._saved, self._is_own = saved, is_own

    def before_iterator(self, is_positioned: bool) -> None:
        """Called before Lightning iterates new loaders; ``is_positioned``: whether they omit the trained batches."""
        is_restored = any(map(loaders.leaves_position_to_script, loaders.training_loaders(self._trainer)))
        saved = None if is_restored else self._saved
        if saved is not None and self._is_own:
            self._restore_generators(saved.get("generators", []))
        self._drawn = SavedOrder(created=self._capture())
        trained = 0 if saved is None or is_positioned else interruptions.trained_batches(self._trainer)
        if saved is None or not trained:
            return
        self._current = self._drawn["created"]
        if stateful := self._stateful_loaders():
            for loader, indices in zip(stateful, saved.get("indices", ()), strict=False):
                loaders.keep_wrapped_order(loader, indices, self._in_epoch)
            return
        if self._is_own and "created" in saved:
            self._drawn = SavedOrder(created=saved["created"], begun=saved["begun"])
            self._restore(saved["created"])
        self._skip(trained)

    def _skip(self, trained: int) -> None:
        # an epoch without a length may be endless, and would have to be loaded
        if not trained < loaders.epoch_length(self._trainer) < math.inf:
            return
        self._to_load = trained
        loader, *others = loaders.training_loaders(self._trainer)
        if not others and loaders.is_indexed(loader) and type(loader).__iter__ is DataLoader.__iter__:
            own = source_of(loader)
            self._to_load = 1  # so that the sampler draws its order
            put_source(loader, _SkippingOnce(own, trained - 1))
            self._while_creating.callback(put_source, loader, own)

    def after_iterator(self) -> None:
        """Called once Lightning has set up its data."""
        self._while_creating.close()
        if self._current is not None and self._drawn.get("begun", {}) is None:
            self._drawn["begun"] = self._capture()

    def begin_epoch(self) -> None:
        """Called after the hooks that start an epoch, before Lightning may iterate the loaders again."""
        if self._saved is None:
            self._in_epoch.close()
        self._saved = None
        if loaders.iterates_again(self._trainer):
            self._drawn = SavedOrder(created=self._capture(), begun=None)
        elif "begun" not in self._drawn:
            self._drawn["begun"] = self._capture()

    def before_first_batch(self) -> None:
        """Move the iterator of a resumed epoch to the first batch that is left."""
        current, self._current = self._current, None
        if current is None:
            return
        self._restore(self._drawn["begun"] or current)
        for _ in range(self._to_load):
            next(loaders.fetcher_of(self._trainer).iterator, None)  # not `islice`: `iter` would restart the loader
        if self._is_own:
            self._restore(current)

    def _stateful_loaders(self) -> list[Any]:
        return list(filter(loaders.is_stateful, loaders.training_loaders(self._trainer)))

    def _capture(self) -> RandomStates:
        own = [generator.get_state() for generator in loaders.generators_of(self._trainer)]
        return RandomStates(shared=rng_state(with_gpus=False), own=own)

    def _restore(self, states: RandomStates) -> None:
        restore_rng_state(states["shared"])
        self._restore_generators(states["own"])

    def _restore_generators(self, states: list[Tensor]) -> None:
        generators: list[torch.Generator] = loaders.generators_of(self._trainer)
        if len(generators) == len(states):  # else the script has changed its loaders
            for generator, state in zip(generators, states, strict=True):
                generator.set_state(state.clone())


class _SkippingOnce:
    """Omits the first indices of ``own`` in the first iteration that is used. Persistent workers keep this object."""

    def __init__(self, own: Iterable[Any], skipped: int) -> None:
        self._own = own
        self._skipped = skipped

    def __len__(self) -> int:
        return length_of(self._own) or 0

    def __iter__(self) -> Iterator[Any]:
        skipped, self._skipped = self._skipped, 0
        yield from islice(self._own, skipped, None)
