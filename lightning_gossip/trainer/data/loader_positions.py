"""Moves each training loader of a resumed epoch past its trained batches, by index where it has a sampler."""

import copy
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from lightning_gossip.batches.source import length_of, source_of
from lightning_gossip.trainer.data.index_order import (
    ComparedIndices,
    Pass,
    Position,
    RecordedIndices,
    RedrawnIndices,
    RedrawnSamples,
)
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.names import pl


class LoaderPositions:
    """Records the passes over one rank's training loaders, and continues those of a checkpoint.

    The random states of an epoch's start decide the order of a single, ordinary loader. Others need a record of their
    own: persistent workers draw fewer random numbers than new ones, the shorter of several loaders starts again, and a
    loader or a sampler with a state restores itself.
    """

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer
        self._positions: dict[int, Position] = {}  # by the loader's index, while a resumed epoch's iterators are made
        self._resumed: list[RecordedIndices] = []
        self._to_load: list[int] = []

    def records(self) -> list[Pass]:
        """Return the record of the current pass over each loader; empty for one that needs none."""
        sources = map(loaders.source_in, loaders.training_iterators(self._trainer))
        return list(map(_record_of, sources))

    def resume(self, trained: int, records: list[Pass]) -> None:
        """Let the next iterators continue after the ``trained`` batches of an epoch with these ``records``."""
        self._to_load = []
        for index, loader in enumerate(loaders.training_loaders(self._trainer)):
            saved = records[index] if index < len(records) else Pass()
            length = length_of(loader) or trained
            is_cycled = trained > length and loaders.cycles(self._trainer)
            of_pass = (trained - 1) % length + 1 if is_cycled else trained
            self._positions[index] = Position(saved, of_pass, is_cycled)
            if loaders.has_state(loader):
                self._to_load.append(0)
            else:
                self._to_load.append(1 if _takes_indices(loader) else trained)

    def follow(self, closing: ExitStack, is_new: bool) -> None:
        """Wrap the samplers of the iterators that are made until ``closing`` closes.

        Args:
            is_new: whether Lightning has just requested the loaders, whose persistent workers may run already.
        """
        training = loaders.training_loaders(self._trainer)
        for index, loader in enumerate(training):
            is_special = len(training) > 1 or loaders.has_state(loader) or getattr(loader, "persistent_workers", False)
            is_repeated = any(loader is other for other in training[:index])
            if (is_special or self._positions) and _takes_indices(loader) and not is_repeated:
                source = partial(self._source, index, loader)
                loaders.draw_from(loader, source, closing, with_running=is_new)

    def after_iterators(self) -> None:
        """Let later iterators begin anew, such as those that a hook makes."""
        self._positions = {}

    def skip(self) -> None:
        """Load those of the trained batches that the loaders cannot skip, in the order in which Lightning did."""
        for batch in range(max(self._to_load, default=0)):
            for index, count in enumerate(self._to_load):
                if batch < count:
                    loaders.drop_batch(self._trainer, index)
        self._to_load = []
        while self._resumed:
            self._resumed.pop().position = None

    def _source(self, index: int, loader: DataLoader[Any]) -> Any:
        position = self._positions.get(index)
        source = source_of(loader)
        generators = loaders.generators_of(loader)
        recorded: RecordedIndices
        if loaders.is_stateful(loader):
            source = copy.copy(source)
            source.sampler = recorded = RedrawnSamples(source.sampler, position, generators)
        elif loaders.leaves_position_to_script(loader):
            source = recorded = ComparedIndices(source, position)
        else:
            source = recorded = RedrawnIndices(source, position, generators)
        if position is not None:
            self._resumed.append(recorded)
        return source


def _takes_indices(loader: Any) -> bool:
    """Whether the sampler of ``loader`` can be wrapped. Of a stateful loader, only one that it cannot restore."""
    if not loaders.is_indexed(loader):
        return False
    if not loaders.is_stateful(loader):
        return type(loader).__iter__ is DataLoader.__iter__
    batches = loader.batch_sampler
    if not isinstance(batches, BatchSampler) or isinstance(batches.sampler, DistributedSampler):
        return False
    return not any(map(loaders.is_stateful, (batches, batches.sampler)))


def _record_of(source: Any) -> Pass:
    recorded = source.sampler if isinstance(source, BatchSampler) else source
    return recorded.record() if isinstance(recorded, RecordedIndices) else Pass()
