"""The models of the benchmark, each with its data and the optimizer settings of a single node."""

import copy
import math
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import torch
from cifar10 import alexnet
from common import image_data
from common.tensor_data import Labelled
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, l1_loss, mse_loss
from torch.optim import SGD, Adam, AdamW, Optimizer

from benchmarks.shared.models import (
    CONTEXT,
    FACTORS,
    FUTURE,
    ITEMS,
    PAST,
    USERS,
    VOCABULARY,
    Factorization,
    forecaster,
    gpt,
    resnet,
)
from benchmarks.shared.recommended import ADAM_LR, SGD_LR
from benchmarks.shared.workloads import loss as classification_loss

HELD_OUT_SEQUENCES = 1500
PRETRAINED = "EleutherAI/pythia-14m"

Data = tuple[Labelled, Labelled]
"""The training set and the held-out set."""


@dataclass(frozen=True, kw_only=True)
class Task:
    """A training problem.

    Attributes:
        model: builds the model.
        data: loads the data, given ``--data-dir``.
        optimizer: builds the optimizer from the parameters and ``lr``.
        lr: the peak learning rate of a single node.
        batch_size: samples in a step of one node.
        batches: the length of a run, summed over all nodes.
        clip: the limit of the gradient's norm, if any.
        criterion: computes the loss from the model's output and the labels.
        has_schedule: whether the learning rate has a warm-up and a decay, or is constant.
    """

    model: Callable[[], nn.Module]
    data: Callable[[Path | None], Data]
    optimizer: Callable[..., Optimizer]
    lr: float
    batch_size: int
    batches: int
    clip: float | None = None
    criterion: Callable[[Tensor, Tensor], Tensor] = classification_loss
    has_schedule: bool = True

    def loss(self, model: nn.Module, inputs: Tensor, labels: Tensor) -> Tensor:
        """Return the loss of a batch."""
        return self.criterion(model(inputs), labels)

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module, held_out: Labelled) -> float:
        """Switch the model to evaluation mode, and return its mean loss on a dataset."""
        model.eval()
        batches = zip(*(tensor.split(100) for tensor in held_out), strict=True)
        return sum(len(y) * self.loss(model, x, y).item() for x, y in batches) / len(held_out.labels)

    def without_momentum(self) -> Task:
        """Return the task with the optimizer that gossip's recipe asks for."""
        defaults = self.optimizer([torch.zeros(1)], lr=self.lr).defaults
        if "betas" in defaults:
            betas = (0.0, defaults["betas"][1])
            return replace(self, optimizer=partial(self.optimizer, betas=betas), lr=ADAM_LR * self.lr)
        return replace(self, optimizer=partial(self.optimizer, momentum=0.0), lr=SGD_LR * self.lr)


@cache
def cifar10(data_dir: Path | None) -> Data:
    """Return CIFAR-10 as uint8 pixels."""
    image_data.prepare(image_data.SOURCES["cifar10"], data_dir)
    return image_data.read(image_data.SOURCES["cifar10"], data_dir)


@cache
def small_cifar10(data_dir: Path | None) -> Data:
    """Return CIFAR-10 at 16 x 16 pixels, with about zero mean and unit variance."""
    train, test = (Labelled(avg_pool2d(pixels.float(), 2) / 64 - 1.9, labels) for pixels, labels in cifar10(data_dir))
    return train, test


@cache
def python_source(data_dir: Path | None) -> Data:
    """Return sequences of bytes from the top-level modules of Python's standard library, which needs no folder."""
    text = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().clamp(max=VOCABULARY - 1)
    sequences = tokens.unfold(0, CONTEXT + 1, CONTEXT + 1)
    sequences = sequences[torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))]
    test, train = (Labelled(part[:, :-1], part[:, 1:]) for part in sequences.tensor_split([HELD_OUT_SEQUENCES]))
    return train, test


@cache
def ratings(data_dir: Path | None) -> Data:
    """Return noisy entries of a random matrix of low rank, with the user and the item of each as its input."""
    generator, count = torch.Generator().manual_seed(0), 205_000
    users, items = (torch.randn(rows, FACTORS, generator=generator) for rows in (USERS, ITEMS))
    pairs = torch.stack([torch.randint(rows, (count,), generator=generator) for rows in (USERS, ITEMS)], dim=1)
    exact = (users[pairs[:, 0]] * items[pairs[:, 1]]).sum(1) / FACTORS**0.5
    data = Labelled(pairs, exact + 0.1 * torch.randn(count, generator=generator))
    return data.part(torch.arange(5000, count)), data.part(torch.arange(5000))


@cache
def waves(data_dir: Path | None) -> Data:
    """Return noisy sums of two random sine waves. The first values of each are the input, and the others the labels."""
    generator, count = torch.Generator().manual_seed(0), 60_000
    draw = partial(torch.rand, count, 1, generator=generator)
    times = torch.arange(PAST + FUTURE)
    series = 0.1 * torch.randn(count, len(times), generator=generator)
    for length in (6, 10 + 20 * draw()):
        series += draw() * torch.sin(2 * math.pi * (times / length + draw()))
    data = Labelled(series[:, :PAST], series[:, PAST:])
    return data.part(torch.arange(4000, count)), data.part(torch.arange(4000))


@cache
def _pretrained() -> tuple[nn.Module, Labelled, Labelled]:
    from benchmarks.second_machine.loss import prepare  # imports transformers, which takes seconds

    return prepare(PRETRAINED)


class Pretrained(nn.Module):
    """The language model of :mod:`benchmarks.second_machine.loss`."""

    def __init__(self) -> None:
        super().__init__()
        self.network = copy.deepcopy(_pretrained()[0]).train()

    def forward(self, inputs: Tensor) -> Tensor:
        return self.network(inputs, use_cache=False).logits


_text_task = partial(
    Task, data=python_source, optimizer=partial(AdamW, betas=(0.9, 0.99), fused=True), batch_size=8, clip=1.0
)
TASKS = {
    "resnet": Task(
        model=resnet,
        data=small_cifar10,
        optimizer=partial(SGD, momentum=0.9, weight_decay=5e-4, fused=True),
        lr=0.1,
        batch_size=32,
        batches=4800,
    ),
    "gpt-small": _text_task(model=partial(gpt, width=64, depth=2), lr=5e-3, batches=4800),
    "alexnet": Task(model=alexnet, data=cifar10, optimizer=SGD, lr=0.1, batch_size=32, batches=2560),
    "gpt-3m": _text_task(model=partial(gpt, width=256, depth=4), lr=1e-3, batches=2560),
    "fine-tuning": Task(
        model=Pretrained,
        data=lambda data_dir: _pretrained()[1:],
        optimizer=partial(AdamW, betas=(0.9, 0.95), weight_decay=0.0, fused=True),
        lr=1e-4,
        batch_size=4,
        batches=480,
        clip=1.0,
    ),
    "embeddings": Task(
        model=Factorization,
        data=ratings,
        optimizer=partial(Adam, fused=True),
        lr=0.02,
        batch_size=128,
        batches=4800,
        criterion=mse_loss,
    ),
}
FORECASTER = Task(
    model=forecaster,
    data=waves,
    optimizer=partial(Adam, fused=True),
    lr=0.003,
    batch_size=64,
    batches=2400,
    criterion=l1_loss,
    has_schedule=False,
)
"""A cheap task for other optimizers and rates. Of 0.001, 0.003, 0.01 and 0.03, DDP on four ranks is best with 0.003."""
