"""LightningModules and random batches for the speed benchmarks."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import lightning.pytorch as pl
import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset

from benchmarks.shared.models import Transformer, convnet, perceptron

Batch = tuple[Tensor, Tensor]


class Model(pl.LightningModule):
    """A network trained by cross-entropy.

    Args:
        network: a module from inputs to logits, classes last.
        optimizer: makes one for its parameters.
    """

    def __init__(
        self, network: nn.Module, optimizer: Callable[[Iterator[nn.Parameter]], torch.optim.Optimizer]
    ) -> None:
        super().__init__()
        self.network = network
        self.optimizer = optimizer

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        inputs, labels = batch
        return loss(self.network(inputs), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return self.optimizer(self.parameters())


def loss(logits: Tensor, labels: Tensor) -> Tensor:
    """Return the mean cross-entropy; ``logits`` has one more dimension than ``labels``, the last."""
    return nn.functional.cross_entropy(logits.flatten(0, -2), labels.flatten())


def nesterov(parameters: Iterator[nn.Parameter]) -> torch.optim.Optimizer:
    """Return SGD with Nesterov momentum in torch's default implementation, one parameter after another."""
    return torch.optim.SGD(parameters, lr=1e-3, momentum=0.9, nesterov=True)


@dataclass(frozen=True)
class Task:
    """A model and its data in a speed benchmark.

    Attributes:
        network: makes one, with torch's current seed.
        optimizer: makes one for a Model.
        batch: makes one rank's batch of random data.
    """

    network: Callable[[], nn.Module]
    optimizer: Callable[[Iterator[nn.Parameter]], torch.optim.Optimizer]
    batch: Callable[[], Batch]

    def model(self) -> Model:
        """Return the LightningModule, the same on every rank."""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(1234)
            return Model(self.network(), self.optimizer)

    @property
    def bytes(self) -> int:
        """Size of the parameters in bytes."""
        return sum(p.numel() * p.element_size() for p in self.model().parameters())


TASKS = {
    "mlp": Task(perceptron, nesterov, lambda: (torch.randn(32, 784), torch.randint(10, (32,)))),
    "convnet": Task(convnet, nesterov, lambda: (torch.randn(16, 3, 32, 32), torch.randint(10, (16,)))),
    "transformer": Task(
        Transformer,
        lambda parameters: torch.optim.AdamW(parameters, lr=1e-4),
        lambda: (torch.randint(512, (2, 32)), torch.randint(512, (2, 32))),
    ),
}
"""The tasks by name, with 32, 16 and 2 samples per rank and step."""


class SameBatch(IterableDataset[Batch]):
    """Repeats one batch, so that loading takes no time."""

    def __init__(self, batch: Batch) -> None:
        self.batch = batch

    def __iter__(self) -> Iterator[Batch]:
        while True:
            yield self.batch
