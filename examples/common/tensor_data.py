"""Complete datasets as tensors in memory; batches are cut by indexing, without worker processes or collating."""

from __future__ import annotations

import argparse
from abc import abstractmethod
from collections.abc import Iterator
from typing import Any, NamedTuple

import lightning.pytorch as pl
import torch
from torch import Tensor
from torch.utils.data import Sampler, SequentialSampler

from common.data_shards import IndexSampler, balanced_loader, make_sampler, place_of

EVALUATION_BATCH = 256


class Labelled(NamedTuple):
    """Inputs of shape ``(samples, …)`` and labels of shape ``(samples,)``."""

    inputs: Tensor
    labels: Tensor

    def part(self, indices: Tensor) -> Labelled:
        """Return copies of the samples at ``indices``."""
        return Labelled(self.inputs[indices], self.labels[indices])


class Sets(NamedTuple):
    """The three parts of a dataset."""

    train: Labelled
    validation: Labelled
    test: Labelled


class TensorLoader:
    """Batches of ``data`` by a sampler, or in order; Lightning accepts it like a ``DataLoader``.

    Args:
        data: the complete data.
        batch_size: of every batch with a sampler; without one, the last batch may be smaller.
        sampler: yields the epoch's indices; None for all, in order. An incomplete last batch is left out.

    Raises:
        ValueError: if there is no batch.
    """

    def __init__(self, data: Labelled, batch_size: int, sampler: Sampler[int] | None = None) -> None:
        self.data, self.batch_size = data, batch_size
        self.sampler = SequentialSampler(data.labels) if sampler is None else sampler  # Lightning calls its `set_epoch`
        self.batch_sampler = None  # Lightning checks whether it shuffles
        self.in_order = sampler is None
        if len(self) == 0:
            raise ValueError(
                f"{len(self.sampler)} samples a worker are less than its batch of {batch_size}: lower --batch-size"  # type: ignore[arg-type]
            )

    def __len__(self) -> int:
        samples = len(self.sampler)  # type: ignore[arg-type]
        return -(-samples // self.batch_size) if self.in_order else samples // self.batch_size

    def __iter__(self) -> Iterator[Labelled]:
        inputs, labels = self.data
        if self.in_order:
            yield from map(Labelled, inputs.split(self.batch_size), labels.split(self.batch_size))
            return
        sampler = self.sampler
        order = sampler.order() if isinstance(sampler, IndexSampler) else torch.tensor(list(sampler))
        for indices in order[: len(self) * self.batch_size].split(self.batch_size):
            yield self.data.part(indices)


def shard_loader(train: Labelled, args: argparse.Namespace, trainer: pl.Trainer | None) -> Any:
    """Return a loader of this rank's training batches.

    Args:
        train: the complete training set.
        args: the options ``batch_size`` (over all ranks), ``data_shares``, ``non_iid`` and ``seed``.
        trainer: knows this rank, and which others are alive; None for a single process.
    """
    share, shares, workers = place_of(trainer)
    if args.data_shares == "dealt":
        return balanced_loader(len(train.labels), args.batch_size // workers, train.part)
    sampler = make_sampler(args.data_shares, train.labels, share, shares, args.seed, args.non_iid)
    return TensorLoader(train, args.batch_size // workers, sampler)


class TensorData(pl.LightningDataModule):
    """Gives each rank its shard of the training set, and the complete sets for validation and test.

    Args:
        args: as for :func:`shard_loader`.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__()
        self.args = args
        self.sets: Sets | None = None

    @abstractmethod
    def load(self) -> Sets:
        """Return the data; called once in each process."""

    def setup(self, stage: str) -> None:
        if self.sets is None:
            self.sets = self.load()

    def _loaded(self) -> Sets:
        if self.sets is None:
            raise RuntimeError("call setup() first")
        return self.sets

    def train_dataloader(self) -> Any:
        return shard_loader(self._loaded().train, self.args, self.trainer)

    def val_dataloader(self) -> Any:
        return TensorLoader(self._loaded().validation, EVALUATION_BATCH)

    def test_dataloader(self) -> Any:
        return TensorLoader(self._loaded().test, EVALUATION_BATCH)
