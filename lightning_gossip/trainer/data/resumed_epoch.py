"""Continues an epoch after the batches that its checkpoint has trained; Lightning would train the first ones again.

A sampler may draw its order from any random number generator, when its iterator is created or at the first batch. So a
checkpoint within an epoch has the random states of both moments, and the resumed epoch draws the same order again.
"""

import math
from contextlib import ExitStack
from itertools import filterfalse
from typing import Any, TypedDict

import torch
from torch import Tensor

from lightning_gossip.trainer.data.index_order import Pass, RandomStates, capture, restore, restore_generators
from lightning_gossip.trainer.data.loader_positions import LoaderPositions
from lightning_gossip.trainer.internals import interruptions, loaders
from lightning_gossip.trainer.internals.names import pl

KEY = "data_order"
"""Key of a :class:`SavedOrder` in the state of Lightning's epoch loop."""


class SavedOrder(TypedDict, total=False):
    """What decides the order of a rank's batches.

    Attributes:
        generators: the current states of the loaders' own generators.
        created, begun: the states before the epoch's iterator was created, and before its first batch. The second is
            None if nothing came between the two.
        indices: for each stateful loader whose sampler Lightning has wrapped, the epoch's samples; else None. Such a
            loader draws several orders when it is restored, and the wrapper hides the sampler's state from it.
        passes: the record of each loader's current pass. Without one, ``created`` and ``begun`` decide its order.
    """

    generators: list[Tensor]
    created: RandomStates
    begun: RandomStates | None
    indices: list[Tensor | None]
    passes: list[Pass]


class OrderRecorder:
    """Records the order of each epoch of one rank's ``fit``, and repeats that of a resumed one.

    Attributes:
        exhausted_at: the batches of the resumed epoch's checkpoint, if this rank's shard had ended by then; else 0.
    """

    def __init__(self, trainer: pl.Trainer, closing: ExitStack) -> None:
        self._trainer = trainer
        self._drawn = SavedOrder()  # of the current epoch
        self._saved: SavedOrder | None = None  # from loading a checkpoint until its first epoch begins
        self._is_own = False
        self.exhausted_at = 0
        self._current: RandomStates | None = None  # with which the resumed epoch trains on
        self._in_epoch = closing.enter_context(ExitStack())
        self.positions = LoaderPositions(trainer)

    def state(self) -> SavedOrder:
        """Return the state for a checkpoint."""
        generators = [generator.get_state() for generator in self._generators()]
        state = SavedOrder(generators=generators) if generators else SavedOrder()
        if interruptions.trained_batches(self._trainer):
            state.update(self._drawn)
            state["indices"] = list(map(loaders.wrapped_order, self._stateful_loaders()))
            state["passes"] = self.positions.records()
        return state

    def resume(self, saved: SavedOrder, is_own: bool) -> None:
        """Continue from ``saved``. Another rank's random states are not used: ranks may differ in them on purpose."""
        self._saved, self._is_own = saved, is_own

    def before_iterator(self, is_positioned: bool) -> None:
        """Called before Lightning iterates new loaders; ``is_positioned``: whether they omit the trained batches."""
        saved = self._saved
        if saved is not None and self._is_own:
            restore_generators(self._generators(), saved.get("generators", []))
        self._drawn = SavedOrder(created=self._capture())
        trained = 0 if saved is None or is_positioned else interruptions.trained_batches(self._trainer)
        if saved is None or not trained:
            return
        self._current = self._drawn["created"]
        for loader, indices in zip(self._stateful_loaders(), saved.get("indices", ()), strict=False):
            loaders.keep_wrapped_order(loader, indices, self._in_epoch)
        all_have_state = all(map(loaders.has_state, loaders.training_loaders(self._trainer)))
        if self._is_own and "created" in saved and not all_have_state:
            self._drawn = SavedOrder(created=saved["created"], begun=saved["begun"])
            self._restore(saved["created"])
        length = loaders.epoch_length(self._trainer)
        if trained < length < math.inf:  # an epoch without a length may be endless, and would have to be loaded
            self.positions.resume(trained, saved.get("passes", []) if self._is_own else [])
        elif self._is_own and 0 < length <= trained:
            self.exhausted_at = trained

    def after_iterator(self) -> None:
        """Called once Lightning has set up its data."""
        self.positions.after_iterators()
        if self._current is not None and self._drawn.get("begun", {}) is None:
            self._drawn["begun"] = self._capture()

    def iterate_again(self) -> None:
        """Replace the iterator from the setup of the data by one that draws the same random numbers."""
        self._restore(self._drawn["created"])
        iter(loaders.fetcher_of(self._trainer))

    def begin_epoch(self) -> None:
        """Called after the hooks that start an epoch, before Lightning may iterate the loaders again."""
        if self._saved is None:
            self._in_epoch.close()
            self.exhausted_at = 0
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
        self.positions.skip()
        if self._is_own:
            self._restore(current)

    def _stateful_loaders(self) -> list[Any]:
        return list(filter(loaders.is_stateful, loaders.training_loaders(self._trainer)))

    def _generators(self) -> list[torch.Generator]:
        """Return the loaders' own generators, except those that belong to a state which the script restores."""
        restored = filterfalse(loaders.leaves_position_to_script, loaders.training_loaders(self._trainer))
        return [generator for loader in restored for generator in loaders.generators_of(loader)]

    def _capture(self) -> RandomStates:
        return capture(self._generators())

    def _restore(self, states: RandomStates) -> None:
        restore(self._generators(), states)
