"""Validation and test batches of ranks with different batch sizes, inside and outside ``fit``.

All ranks evaluate with the smallest batch size, so they take the same steps, and a step may call a collective.
``limit_val_batches`` and ``limit_test_batches`` count batches of the mean size, with which DDP takes the same training
steps. An evaluation therefore covers the samples that DDP's would.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from fractions import Fraction
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader

from lightning_gossip.batches.sampler import is_plain
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.data.samplers import distributed_sampler_of, with_batches
from lightning_gossip.trainer.internals import methods
from lightning_gossip.trainer.internals.names import pl


class _FirstSamples:
    """A sampler of the first ``count`` samples of another one."""

    def __init__(self, sampler: Any, count: int) -> None:
        self._all = sampler
        self._count = count

    def set_epoch(self, epoch: int) -> None:
        self._all.set_epoch(epoch)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Any]:
        return islice(self._all, self._count)


@contextmanager
def aligning_batches(trainer: pl.Trainer, membership: Membership, loop: Any) -> Iterator[None]:
    """Give all ranks the same validation or test steps, if ``loop`` loads its data in this context."""
    unequal: dict[DataLoader[Any], list[int]] = {}  # the batch sizes of all ranks, by resized loader

    def resize(process: Callable[[Any], Any], loader: Any) -> Any:
        loader = process(loader)
        is_sharded = distributed_sampler_of(loader, membership) is not None
        sizes = membership.gather(loader.batch_sampler.batch_size if is_sharded else 0)
        if 0 < min(sizes) < max(sizes):
            loader = with_batches(loader, batch_size=min(sizes))
            unequal[loader] = sizes
        return loader

    with ExitStack() as loading:
        methods.wrap_loader_processing(trainer, loading, resize)
        yield
    limit = trainer.limit_test_batches if trainer.testing else trainer.limit_val_batches
    for loader, sizes in unequal.items():
        batches: Any = loader.batch_sampler
        count = _samples_under_ddp(len(batches.sampler), sizes, batches.drop_last, limit)
        if is_plain(batches) and count < len(batches.sampler):
            batches.sampler = _FirstSamples(batches.sampler, count)
        index = loop._combined_loader.flattened.index(loader)
        is_whole = count == len(batches.sampler)
        loop._max_batches[index] = len(loader) if is_whole else min(len(loader), math.ceil(count / min(sizes)))


def _samples_under_ddp(shard: int, sizes: Sequence[int], drop_last: bool, limit: float) -> int:
    """Return how many of the ``shard`` samples of a rank DDP evaluates with the mean batch size; at least a batch."""
    size = Fraction(sum(sizes), len(sizes))
    batches = shard // size if drop_last else math.ceil(shard / size)
    batches = min(batches, limit) if isinstance(limit, int) else int(batches * limit)
    return min(shard, math.ceil(max(1, batches) * size))
