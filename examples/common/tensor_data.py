"""Complete datasets as tensors in memory; batches are cut by indexing, without worker processes or collating."""

import argparse
from abc import abstractmethod
from collections.abc import Iterator
from typing import Any, NamedTuple

import lightning.pytorch as pl
import torch
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler, Sampler, SequentialSampler, TensorDataset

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


class BatchedDataset(TensorDataset):
    """Inputs and labels that a ``DataLoader`` indexes once per batch, which is faster than stacking single samples.

    Pass :meth:`collate` as the loader's ``collate_fn``.
    """

    def __getitems__(self, indices: list[int]) -> list[Tensor]:
        index = torch.tensor(indices)
        return [tensor.index_select(0, index) for tensor in self.tensors]

    @staticmethod
    def collate(batch: list[Tensor]) -> Labelled:
        """Name the tensors of a batch, which are already stacked."""
        return Labelled(*batch)


def unsharded_loader(samples: Labelled) -> DataLoader[Any]:
    """Return a loader with which every rank evaluates its own replica on all samples."""
    dataset = BatchedDataset(*samples)
    sampler = DistributedSampler(dataset, num_replicas=1, rank=0, shuffle=False)  # Lightning may shard any other
    return DataLoader(dataset, EVALUATION_BATCH, sampler=sampler, collate_fn=dataset.collate)


class TensorLoader:
    """Batches of ``data`` by a sampler, or in order; Lightning accepts it like a ``DataLoader``.

    Args:
        data: the complete data.
        batch_size: the size of every batch with a sampler; without one, the last batch may be smaller.
        sampler: yields the epoch's indices; None for all, in order. An incomplete last batch is left out.

    Raises:
        ValueError: if there is no batch.
    """

    def __init__(self, data: Labelled, batch_size: int, sampler: Sampler[int] | None = None) -> None:
        self.data = data
        self.batch_size = batch_size
        self.sampler = SequentialSampler(data.labels) if sampler is None else sampler  # Lightning calls its `set_epoch`
        self.batch_sampler = None  # Lightning checks whether it shuffles
        self.in_order = sampler is None
        if len(self) == 0:
            raise _too_few(len(self.sampler), batch_size)  # type: ignore[arg-type]

    def __len__(self) -> int:
        samples = len(self.sampler)  # type: ignore[arg-type]
        return -(-samples // self.batch_size) if self.in_order else samples // self.batch_size

    def __iter__(self) -> Iterator[Labelled]:
        inputs, labels = self.data
        if self.in_order:
            yield from map(Labelled, inputs.split(self.batch_size), labels.split(self.batch_size), strict=True)
            return
        sampler = self.sampler
        order = sampler.order() if isinstance(sampler, IndexSampler) else torch.tensor(list(sampler))
        for indices in order[: len(self) * self.batch_size].split(self.batch_size):
            yield self.data.part(indices)


def _too_few(samples: int, batch_size: int) -> ValueError:
    return ValueError(f"{samples} samples a worker are less than its batch of {batch_size}: lower --batch-size")


def shard_options(train: Labelled, args: argparse.Namespace, trainer: pl.Trainer | None) -> dict[str, Any]:
    """Return this rank's ``batch_size`` for a ``DataLoader``, and its ``sampler`` or ``shuffle``.

    Args:
        train: the complete training set.
        args: the options ``batch_size`` (over all ranks), ``data_shares``, ``non_iid`` and ``seed``.
        trainer: knows this rank, and which others are alive; None for a single process.

    Raises:
        ValueError: if the rank's samples do not fill a batch.
    """
    share, shares, workers = place_of(trainer)
    options: dict[str, Any] = {"batch_size": args.batch_size // workers}
    if args.data_shares == "load-balancing":  # load balancing needs the sampler that Lightning adds
        options["shuffle"] = True
    else:
        options["sampler"] = make_sampler(args.data_shares, train.labels, share, shares, args.seed, args.non_iid)
    if (samples := len(options.get("sampler", train.labels))) < options["batch_size"]:
        raise _too_few(samples, options["batch_size"])
    return options


def shard_loader(train: Labelled, args: argparse.Namespace, trainer: pl.Trainer | None) -> Any:
    """Return a loader of this rank's training batches. See :func:`shard_options` for the arguments."""
    options = shard_options(train, args, trainer)
    if "sampler" in options:
        return TensorLoader(train, **options)
    return balanced_loader(len(train.labels), options["batch_size"], train.part)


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
