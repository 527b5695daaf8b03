"""Two scripts of the manual on forked ranks, with nothing changed but the strategy and the optimizer's settings."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import lightning.pytorch as pl
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim import SGD, Optimizer
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.shared.trainer import make_trainer

RANKS = 2
HELD_OUT = 400


@dataclass(frozen=True, kw_only=True)
class Script:
    """A training problem with a constant learning rate. The last ``HELD_OUT`` samples of ``data`` are not trained."""

    network: Callable[[], nn.Module]
    data: Callable[[], tuple[Tensor, Tensor]]
    criterion: Callable[[Tensor, Tensor], Tensor]
    optimizer: Callable[..., Optimizer]
    batch_size: int
    epochs: int


def digits() -> tuple[Tensor, Tensor]:
    """Return scikit-learn's images of digits with their labels, in random order."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    order = torch.randperm(len(labels))
    return images[order].float() / 16, labels[order]


def sums() -> tuple[Tensor, Tensor]:
    """Return random vectors with their sums."""
    inputs = torch.randn(2048 + HELD_OUT, 8)
    return inputs, inputs.sum(1, keepdim=True)


_regression = Script(
    network=partial(nn.Linear, 8, 1),
    data=sums,
    criterion=mse_loss,
    optimizer=partial(SGD, lr=0.1),
    batch_size=16,
    epochs=2,
)
SCRIPTS = {
    "digits": Script(
        network=lambda: nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)),
        data=digits,
        criterion=cross_entropy,
        optimizer=partial(SGD, lr=0.3, momentum=0.9),
        batch_size=16,
        epochs=9,
    ),
    "regression": _regression,
    "regression-high-lr": replace(_regression, optimizer=partial(SGD, lr=0.6), batch_size=128, epochs=16),
}


class Module(pl.LightningModule):
    """The model of a script."""

    def __init__(self, script: Script) -> None:
        super().__init__()
        self.script = script
        self.network = script.network()

    def training_step(self, batch: tuple[Tensor, Tensor]) -> Tensor:
        inputs, labels = batch
        return self.script.criterion(self.network(inputs), labels)

    def configure_optimizers(self) -> Optimizer:
        return self.script.optimizer(self.parameters())


def measure(script: Script, strategy: pl.strategies.Strategy, seed: int) -> dict[str, float | None]:
    """Train, and return the held-out loss, and a classifier's accuracy in percent."""
    pl.seed_everything(seed, verbose=False)
    inputs, labels = script.data()
    module = Module(script)
    loader = DataLoader(TensorDataset(inputs[:-HELD_OUT], labels[:-HELD_OUT]), script.batch_size, shuffle=True)
    trainer = make_trainer(strategy=strategy, devices=RANKS, max_epochs=script.epochs, use_distributed_sampler=True)
    trainer.fit(module, loader)
    outputs = module.network(inputs[-HELD_OUT:])
    expected = labels[-HELD_OUT:]
    accuracy = None
    if not expected.is_floating_point():
        accuracy = 100 * (outputs.argmax(1) == expected).double().mean().item()
    return {"loss": script.criterion(outputs, expected).item(), "accuracy": accuracy}
