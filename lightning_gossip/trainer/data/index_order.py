"""Samplers around those of a training loader, which record one pass over them and let a resumed epoch continue it."""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Literal, TypedDict, override

import torch
from torch import Tensor

from lightning_gossip.batches.source import length_of
from lightning_gossip.checkpointing.random_state import restore_rng_state, rng_state


class RandomStates(TypedDict):
    """The states of a process's generators, and of those that its training loaders have of their own."""

    shared: dict[str, Any]
    own: list[Tensor]


def capture(generators: Sequence[torch.Generator]) -> RandomStates:
    """Return the current states, with those of the loaders' own ``generators``."""
    return RandomStates(shared=rng_state(with_gpus=False), own=[generator.get_state() for generator in generators])


def restore(generators: Sequence[torch.Generator], states: RandomStates) -> None:
    """Restore the result of :func:`capture`."""
    restore_rng_state(states["shared"])
    restore_generators(generators, states["own"])


def restore_generators(generators: Sequence[torch.Generator], states: list[Tensor]) -> None:
    """Restore only the loaders' own ``generators``."""
    if len(generators) == len(states):  # else the script has changed its loaders
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state.clone())


class Pass(TypedDict, total=False):
    """What a checkpoint has of the current pass over one sampler.

    Attributes:
        created, begun: the random states before its iterator was created, and before its first index.
        hashes: of a sampler with a state, a hash of each batch of indices that it has yielded.
    """

    created: RandomStates
    begun: RandomStates
    hashes: Tensor


@dataclass(frozen=True)
class Position:
    """Where a resumed pass continues.

    Attributes:
        saved: the record of the pass; empty if the checkpoint has none for this rank.
        trained: the number of its batches that are trained.
        is_cycled: whether the loader has started again within the epoch, because another one is longer.
    """

    saved: Pass
    trained: int
    is_cycled: bool = False


class RecordedIndices:
    """Yields the indices of ``own``. Persistent workers keep this object for all epochs.

    Attributes:
        position: where the next pass continues; None if it begins anew.
    """

    def __init__(self, own: Iterable[Any], position: Position | None) -> None:
        self.position = position
        self._own = own

    def __len__(self) -> int:
        return length_of(self._own) or 0

    def __iter__(self) -> Iterator[Any]:
        raise NotImplementedError

    def record(self) -> Pass:
        """Return the record of the current pass."""
        raise NotImplementedError


class RedrawnIndices(RecordedIndices):
    """A resumed pass draws its order from the same random states, and begins with the last trained batch.

    The caller loads that batch, so that the sampler has drawn its order before the random states return to training.
    """

    def __init__(self, own: Iterable[Any], position: Position | None, generators: Sequence[torch.Generator]) -> None:
        super().__init__(own, position)
        self._generators = generators
        self._record = Pass()

    @override
    def record(self) -> Pass:
        return self._record

    @override
    def __iter__(self) -> Iterator[Any]:
        is_cycled = self.position is not None and self.position.is_cycled
        created = capture(self._generators) if is_cycled else self._states_at("created")
        return self._draw(iter(self._own), created)

    def _draw(self, indices: Iterator[Any], created: RandomStates) -> Iterator[Any]:
        position = self.position
        of_others = None
        if position is not None and position.is_cycled:
            next(indices, None)  # as the epoch's first pass did, before the other loaders drew their orders
            of_others = rng_state(with_gpus=False)
            created = self._states_at("created")
            indices = iter(self._own)
        self._record = Pass(created=created, begun=self._states_at("begun"))
        skipped = self._skipped()
        first = list(islice(indices, skipped, skipped + 1))
        if of_others is not None:
            restore_rng_state(of_others)
        yield from chain(first, indices)

    def _skipped(self) -> int:
        return 0 if self.position is None else self.position.trained - 1

    def _states_at(self, moment: Literal["created", "begun"]) -> RandomStates:
        """Return the random states at this moment of the pass, which a resumed pass restores first."""
        if self.position is not None and moment in self.position.saved:
            restore(self._generators, self.position.saved[moment])
        return capture(self._generators)


class RedrawnSamples(RedrawnIndices):
    """For the sampler of a loader that saves its position. The loader skips by itself, in whatever order it gets."""

    @override
    def _draw(self, indices: Iterator[Any], created: RandomStates) -> Iterator[Any]:
        is_restored = hasattr(indices, "load_state_dict")  # the loader must find this method
        return indices if is_restored else super()._draw(indices, created)

    @override
    def _skipped(self) -> int:
        return 0


class ComparedIndices(RecordedIndices):
    """For a sampler with a state, which a script may or may not restore.

    A resumed pass omits the trained batches only if the sampler yields exactly those again.
    """

    def __init__(self, own: Iterable[Any], position: Position | None) -> None:
        super().__init__(own, position)
        self._hashes: list[int] = []

    @override
    def record(self) -> Pass:
        return Pass(hashes=torch.tensor(self._hashes, dtype=torch.int64, device="cpu"))

    @override
    def __iter__(self) -> Iterator[Any]:
        trained = []
        if self.position is not None and "hashes" in self.position.saved:
            trained = self.position.saved["hashes"][: self.position.trained].tolist()
        self._hashes = list(trained)
        return self._draw(iter(self._own), trained, self._hashes)

    @staticmethod
    def _draw(indices: Iterator[Any], trained: list[int], hashes: list[int]) -> Iterator[Any]:
        for batch in _unless_repeated(indices, trained):
            hashes.append(_hash_of(batch))
            yield batch


def _unless_repeated(indices: Iterator[Any], trained: list[int]) -> Iterator[Any]:
    """Return the ``indices`` after the ``trained`` batches if they begin with these, and else all."""
    drawn = []
    for expected, batch in zip(trained, indices, strict=False):
        drawn.append(batch)
        if _hash_of(batch) != expected:
            return chain(drawn, indices)
    return indices


def _hash_of(batch: Any) -> int:
    return zlib.crc32(repr(batch).encode())
