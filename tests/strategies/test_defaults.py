"""With default arguments, each strategy learns with an optimizer that was tuned for DDP."""

import inspect
from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import fit
from helpers.waiting import TIMEOUT
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from lightning_gossip import DiLoCo, DiLoCoStrategy, DownpourStrategy, LocalSGD, LocalSGDStrategy


class Classifier(pl.LightningModule):
    def __init__(self, lr):
        super().__init__()
        self.lr = lr
        self.network = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch):
        return nn.functional.cross_entropy(self.network(batch[0]), batch[1])

    def on_train_batch_end(self, *args):
        if isinstance(self.trainer.strategy, DownpourStrategy):  # equal speeds, however busy the machine is
            self.trainer.strategy.exchange.discard()
            self.trainer.strategy.barrier()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr, momentum=0.9)


def accuracy(folder, kind, lr, seed=0):
    pl.seed_everything(seed, verbose=False)
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    train, held_out = random_split(TensorDataset(images.float() / 16, labels), [1397, 400])
    module, strategy = Classifier(lr), kind(start_method="fork", timeout=TIMEOUT)
    ranks = fit(folder, module, strategy, devices=2, train=DataLoader(train, 16, shuffle=True), max_epochs=9)
    module.load_state_dict(ranks[0]["state"])
    images, labels = held_out[:]
    return (module.network(images).argmax(1) == labels).float().mean()


@pytest.mark.forks
@pytest.mark.parametrize("kind", [LocalSGDStrategy, DownpourStrategy])
def test_the_digits_are_learned_with_a_high_learning_rate_and_momentum(tmp_path, kind):
    assert accuracy(tmp_path, kind, lr=0.3) > 0.85


@pytest.mark.forks
@pytest.mark.parametrize("seed", range(3))
def test_diloco_learns_the_digits_with_a_high_learning_rate_and_momentum(tmp_path, seed):
    assert accuracy(tmp_path, DiLoCoStrategy, lr=0.3, seed=seed) > 0.85


@pytest.mark.parametrize(("loop", "strategy"), [(LocalSGD, LocalSGDStrategy), (DiLoCo, DiLoCoStrategy)])
def test_a_loop_has_the_defaults_of_its_strategy(loop, strategy):
    of_loop, of_strategy = (inspect.signature(kind).parameters for kind in (loop, strategy))
    shared = of_loop.keys() & of_strategy.keys()
    assert "period" in shared
    assert {name: of_loop[name].default for name in shared} == {name: of_strategy[name].default for name in shared}


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (partial(DownpourStrategy, reduction=None), "`reduction` must be one of .*'mean'.*; got None"),
        (partial(DiLoCoStrategy, period=None), "`period` must be an integer of at least 1, got None"),
        (partial(DiLoCoStrategy, delay=15), r"`delay` must be an integer from 0 to 14 \(at most period - 1\), got 15"),
    ],
)
def test_no_default_depends_on_other_arguments(make, message):
    with pytest.raises(ValueError, match=message):
        make()
