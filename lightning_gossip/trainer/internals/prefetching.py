"""Checkpoints of loaders that save their position, and from which Lightning fetches a batch ahead.

It does so if they have no length, to know which batch is the last. Their state then counts a batch that is not trained.
Written for, and tested with, lightning 2.6.6.
"""

from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from typing import Any

from lightning_gossip.trainer.internals.names import _Stateful, pl
from lightning_gossip.trainer.internals.patches import around, before

States = list[dict[str, Any]]


class StatesBeforePrefetch:
    """Gives a checkpoint the states that the training loaders had before the batch that waits in the fetcher."""

    def __init__(self, trainer: pl.Trainer) -> None:
        self._loop = trainer.fit_loop
        self._states: States = []

    def before_loading(self) -> None:
        """Note the states with which new loaders begin; none, unless Lightning is about to load a checkpoint's."""
        self._states = deepcopy(self._loop._combined_loader_states_to_load) if self._loop.restarting else []

    def follow(self, closing: ExitStack) -> None:
        """Note the states before each fetch, if Lightning fetches ahead from such loaders, until ``closing`` closes."""
        combined = self._loop._combined_loader
        fetcher: Any = self._loop._data_fetcher
        if combined is None or not hasattr(fetcher, "prefetch_batches") or fetcher.length is not None:
            return
        stateful = [loader for loader in combined.flattened if isinstance(loader, _Stateful)]
        if not stateful:
            return
        before(closing, self._loop.epoch_loop, "_on_before_fetch", partial(self._note, stateful))
        around(closing, combined, "_state_dicts", partial(self._for_checkpoint, fetcher))

    def _note(self, loaders: list[Any]) -> None:
        self._states = list(map(_lasting_state, loaders))

    def _for_checkpoint(self, fetcher: Any, current: Callable[[], States]) -> States:
        return self._states if fetcher.batches else current()


def _lasting_state(loader: Any) -> dict[str, Any]:
    """A state from workers is a copy already. Another may be an object that the dataset goes on changing."""
    state: dict[str, Any] = loader.state_dict()
    return state if getattr(loader, "num_workers", 0) else deepcopy(state)
