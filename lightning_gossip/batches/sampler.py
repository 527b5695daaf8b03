"""Batch sampler for load balancing, which replaces the batch sampler of a DataLoader."""

import copy
import random
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import cycle, islice, zip_longest
from typing import Any, override

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Sampler

_MARKED = 100
"""Number of batches that are compared between two ranks."""


@dataclass(frozen=True)
class EpochOrder:
    """The samples of one epoch in their order, from which the batches for any number of ranks follow.

    Args:
        items: the indices of the samples, or the finished batches of a custom batch sampler.
        batch_size: None if ``items`` are batches.
        drop_last: whether each rank drops an incomplete last batch.
    """

    items: Sequence[Any]
    batch_size: int | None = None
    drop_last: bool = False

    def batches(self, shards: int) -> list[Any]:
        """Return the batches that DDP trains on ``shards`` ranks, ordered by step and then by rank."""
        if self.batch_size is None:
            return list(self.items)
        samples = padded(self.items, shards)
        steps = BatchSampler(samples, self.batch_size * shards, self.drop_last)
        return [step[rank::shards] for step in steps for rank in range(shards)]


def padded(samples: Sequence[Any], ranks: int) -> list[Any]:
    """Return ``samples`` with the first ones repeated up to a multiple of ``ranks``, as ``DistributedSampler`` does."""
    return [*samples, *islice(cycle(samples), -len(samples) % ranks)]


def is_plain(source: Any) -> bool:
    """Whether ``source`` is a batch sampler that forms batches as torch's ``BatchSampler`` does."""
    return isinstance(source, BatchSampler) and type(source).__iter__ is BatchSampler.__iter__


@dataclass(eq=False, repr=False)
class BalancedBatchSampler(Sampler[Any]):
    """Replaces the batch sampler of a DataLoader, or its sampler if it has no batch sampler.

    Args:
        batches: the original batch sampler or sampler.
        draw: returns the epoch of all ranks for a seed.
        placed: the sampler that Lightning created in it, over the whole dataset; None if the script's own sampler
            divides the dataset (:func:`divider_of`).
        shard_length: number of batches in an equal shard.
        iterate: starts an iteration over the batches that this rank receives.
    """

    batches: Iterable[Any]
    draw: Callable[[int], EpochOrder]
    placed: DistributedSampler[Any] | None
    shard_length: int
    iterate: Callable[[BalancedBatchSampler], Iterator[Any]]

    @property
    def sampler(self) -> Any:
        """Sampler of the batch sampler; Lightning sets its epoch."""
        return getattr(self.batches, "sampler", self.placed or self.batches)

    def __getattr__(self, name: str) -> Any:
        """Return a public attribute of the original, such as ``batch_size`` or ``set_epoch``: scripts use them."""
        if name.startswith("_") or "batches" not in vars(self):
            raise AttributeError(name)
        return getattr(self.batches, name)

    def all(self, epoch: int) -> EpochOrder:
        """Return the order of an epoch, which is the same on all ranks."""
        if self.placed is None:
            return self.draw(epoch)
        self.placed.set_epoch(epoch)
        return self.draw(self.placed.seed + epoch)

    @override
    def __iter__(self) -> Iterator[Any]:
        return self.iterate(self)

    def __len__(self) -> int:
        return self.shard_length


def place_in(sampler: DistributedSampler[Any], ranks: int, rank: int) -> None:
    """Set ``sampler`` to one of ``ranks`` equal shards; with one rank, this is the whole dataset."""
    samples = len(sampler.dataset)  # type: ignore[arg-type]
    sampler.num_replicas, sampler.rank = ranks, rank
    sampler.num_samples = -(-samples // ranks)
    sampler.total_size = sampler.num_samples * ranks


def mark_of(batches: list[Any]) -> int:
    """Return a checksum of batches that must be the same on all ranks."""
    return zlib.crc32(repr((len(batches), batches[:_MARKED])).encode())


def drawn(sampler: Iterable[Any], seed: int) -> list[Any]:
    """Return what a sampler yields with the random numbers of torch on the CPU, Python and NumPy from ``seed``."""
    of_python = random.getstate()
    of_numpy = np.random.get_state()
    try:
        with torch.random.fork_rng(devices=()):
            torch.default_generator.manual_seed(seed % 2**64)
            random.seed(seed)
            np.random.seed(seed % 2**32)
            return list(sampler)
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)


def divider_of(batches: Any) -> Any:
    """Return the batch sampler or its sampler, whichever has ``rank`` and ``num_replicas``; None for neither."""
    found = (batches, getattr(batches, "sampler", None))
    return next((each for each in found if {"rank", "num_replicas"} <= getattr(each, "__dict__", {}).keys()), None)


def draw_epoch(loader: DataLoader[Any], divides: bool, source: Any, seed: int) -> EpochOrder:
    """Return the order of a loader's epoch for all ranks; the arguments are those of :func:`shares_in_turn`."""
    if is_plain(source) and not divides:
        return EpochOrder(drawn(source.sampler, seed), source.batch_size, source.drop_last)
    return EpochOrder(shares_in_turn(loader, divides, source, seed))


def count_batches(source: Any, shards: int) -> int:
    """Return the length of :meth:`EpochOrder.batches` for a sampler over the whole dataset, without iterating it."""
    if not is_plain(source):
        return len(source)
    shard = range(-(-len(source.sampler) // shards))
    return shards * len(BatchSampler(shard, source.batch_size, source.drop_last))


def shares_in_turn(loader: DataLoader[Any], divides: bool, source: Any, seed: int) -> list[Any]:
    """Return a loader's batches for all ranks, in the order of DDP's steps, and leave its sampler as DDP does.

    The sampler is iterated once, and as far as Lightning does it. Copies of it draw the batches of the other ranks.

    Args:
        loader: has a length.
        divides: whether its sampler yields only the batches of its rank (:func:`divider_of`).
        source: its batch sampler or sampler.
        seed: the seed for samplers that use the global random numbers.
    """
    sources = [source]
    divider = divider_of(source)
    if divides:
        sources = [
            source if k == divider.rank else twin_of(source, loader.dataset) for k in range(divider.num_replicas)
        ]
        for rank, each in enumerate(sources):
            divider_of(each).rank = rank
    # only workers fetch beyond the length, and so run what a generator does after its last batch
    shares = [drawn(_up_to(each, len(each), loader.num_workers > 0), seed) for each in sources]
    return [batch for step in zip_longest(*shares) for batch in step if batch is not None]


def _up_to(source: Any, length: int, looks_beyond: bool) -> Iterator[Any]:
    yield from list(islice(source, length + looks_beyond))[:length]


def twin_of(sampler: Any, dataset: Any) -> Any:
    """Return a copy of a sampler that shares only the dataset with it."""
    return copy.deepcopy(sampler, {id(dataset): dataset})


def mark_of_draws(sampler: Any, dataset: Any, draw: Callable[[Any, int], list[Any]] = drawn) -> int | None:
    """Return a checksum of what a copy of the sampler draws, which leaves its state alone; None without a copy."""
    try:
        twin = twin_of(sampler, dataset)
    except TypeError, RuntimeError, copy.Error:
        return None
    return mark_of(draw(twin, 0))


def check_mark(batches: list[Any], mark: int, rank: int, epoch: int, remedy: str) -> None:
    """Raise ``RuntimeError`` if a rank's ``batches`` are not those with the ``mark`` of the epoch's queue."""
    own = mark_of(batches)
    if mark != own:
        raise RuntimeError(
            f"Rank {rank} and the first rank of epoch {epoch} have different batches ({own:08x}, {mark:08x}). {remedy}"
        )
