"""A script with the optimizer settings of DDP learns under Downpour and gossip, or is told what to change."""

from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from helpers.faulty_fits import OnceOnly
from helpers.forked_fit import Linear, fit
from helpers.schemes import strategy_of
from helpers.waiting import LOST_AFTER, TIMEOUT
from lightning.pytorch.callbacks import Callback, ModelCheckpoint, StochasticWeightAveraging, WeightAveraging
from lightning.pytorch.loggers import CSVLogger
from sklearn.datasets import load_digits
from torch import nn
from torch.optim import SGD, Adam
from torch.utils.data import DataLoader, TensorDataset

from lightning_gossip import DownpourStrategy

WORKERS = 4


def downpour(**options):
    return DownpourStrategy(start_method="fork", timeout=TIMEOUT, load_balancing=False, **options)


class Lockstep(Callback):
    """Gives workers equal speeds and each answer one step, however busy the machine is. Pushes come in any order."""

    def on_train_batch_end(self, trainer, *args):
        trainer.strategy.exchange.discard()
        trainer.strategy.barrier()


class Script(pl.LightningModule):
    def __init__(self, network, loss, optimizer):
        super().__init__()
        self.network, self.loss, self.make_optimizer = network, loss, optimizer

    def training_step(self, batch):
        self.log("train_loss", loss := self.loss(self.network(batch[0]), batch[1]))
        return loss

    def configure_optimizers(self):
        return self.make_optimizer(self.parameters())


def weight_error(folder, strategy, optimizer, epochs=2, batch_size=16, callbacks=None, devices=WORKERS, **options):
    """Train the README's regression, and return how far a weight is off at most."""
    pl.seed_everything(0, verbose=False)
    x = torch.randn(2048, 8)
    options |= {"train": DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size), "logger": CSVLogger(folder)}
    options |= {"callbacks": [Lockstep()] if callbacks is None else callbacks, "log_every_n_steps": 1}
    module = Script(nn.Linear(8, 1), nn.functional.mse_loss, optimizer)
    ranks = fit(folder, module, strategy, devices=devices, max_epochs=epochs, **options)
    return (ranks[0]["state"]["network.weight"] - 1).abs().max().item()


@pytest.mark.forks
@pytest.mark.cases("sgd", "momentum")
@pytest.mark.parametrize(
    ("optimizer", "epochs", "limit"),
    [
        pytest.param(partial(SGD, lr=0.1), 2, 0.02, id="sgd"),
        pytest.param(
            partial(SGD, lr=0.025, momentum=0.9), 4, 0.4, id="momentum"
        ),  # stale updates prolong its oscillation
        pytest.param(partial(SGD, lr=0.1, momentum=0.5), 4, 0.01, id="less momentum"),
        pytest.param(partial(Adam, lr=0.05), 4, 0.1, id="adam"),
    ],
)
def test_the_regression_learns_with_the_mean(tmp_path, optimizer, epochs, limit):
    assert weight_error(tmp_path, downpour(), optimizer, epochs) < limit


@pytest.mark.forks
@pytest.mark.long
def test_the_mean_resumes_with_other_shards_and_a_server_optimizer(tmp_path):
    def error(epochs, shards, **options):
        strategy = downpour(shards=shards, server_optimizer=partial(SGD, lr=1.0))
        callbacks = [Lockstep(), ModelCheckpoint(tmp_path, "{epoch}")]
        optimizer = partial(SGD, lr=0.02)
        return weight_error(tmp_path, strategy, optimizer, epochs, 16, callbacks, enable_checkpointing=True, **options)

    first = error(1, shards=2)
    # the second epoch contracts the error as the first one did, from an initial error of about 1.3
    assert error(2, shards=1, ckpt_path=tmp_path / "epoch=0.ckpt") == pytest.approx(first**2 / 1.3, rel=0.3)


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.faults
def test_the_mean_learns_while_a_worker_fails_and_rejoins(tmp_path):
    strategy = downpour(min_replicas=1, restarts=1, lost_after=LOST_AFTER, max_staleness=3)
    callbacks = [OnceOnly(1, hook="on_train_batch_end", epoch=0, batch=7)]
    assert weight_error(tmp_path, strategy, partial(SGD, lr=0.05), 8, callbacks=callbacks, devices=3) < 0.01


def digits_accuracy(folder, strategy, callbacks=(), epochs=6):
    """Train a CNN with BatchNorm and momentum, and return its held-out accuracy."""
    pl.seed_everything(0, verbose=False)
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    order = torch.randperm(len(labels))
    images, labels = images[order].float().view(-1, 1, 8, 8) / 16, labels[order]
    network = nn.Sequential(nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(288, 10))
    module = Script(network, nn.functional.cross_entropy, partial(SGD, lr=0.1, momentum=0.9))
    train = DataLoader(TensorDataset(images[:1536], labels[:1536]), 32)
    ranks = fit(folder, module, strategy, devices=WORKERS, train=train, max_epochs=epochs, callbacks=callbacks)
    module.load_state_dict(ranks[0]["state"])
    return (network.eval()(images[1536:]).argmax(1) == labels[1536:]).float().mean().item()


@pytest.mark.forks
@pytest.mark.cases("plain")
@pytest.mark.parametrize(
    ("options", "callbacks"),
    [
        pytest.param({}, [], id="plain"),
        pytest.param({"orthogonalize": True}, [], id="orthogonalize"),
        pytest.param({}, [WeightAveraging()], id="weight averaging"),
    ],
)
def test_a_cnn_learns_with_the_mean(tmp_path, options, callbacks):
    assert digits_accuracy(tmp_path, downpour(**options), [Lockstep(), *callbacks]) > 0.9


@pytest.mark.forks
@pytest.mark.long
def test_swa_with_batch_norm_works(tmp_path):
    callbacks = [Lockstep(), StochasticWeightAveraging(0.01, swa_epoch_start=3)]
    assert digits_accuracy(tmp_path, downpour(), callbacks) > 0.9


@pytest.mark.forks
@pytest.mark.long
def test_swa_without_batch_norm_works(tmp_path):
    callbacks = [Lockstep(), StochasticWeightAveraging(0.05, swa_epoch_start=3)]
    assert weight_error(tmp_path, downpour(), partial(SGD, lr=0.1), 4, callbacks=callbacks) < 0.01


# -- what to change ---------------------------------------------------------------------------------------------------


@pytest.mark.forks
def test_the_sum_diverges_with_momentum(tmp_path):
    assert weight_error(tmp_path, downpour(reduction="sum"), partial(SGD, lr=0.025, momentum=0.9)) > 1


@pytest.mark.forks
@pytest.mark.cases("gossip", "sum")
@pytest.mark.parametrize(
    ("scheme", "options", "remedy"),
    [
        pytest.param("elastic", {"overlap": True}, "Pass `overlap=False`, which is stable", id="gossip"),
        pytest.param("local sgd, delay", {}, "Pass `overlap=False` and `delay=0`", id="delay"),
        pytest.param("elastic", {}, "Lower the learning rate, or clip", id="no overlap"),
        pytest.param("asynchronous", {}, "Lower the learning rate, or clip", id="asynchronous"),
        pytest.param("local sgd, auto", {}, "Lower the learning rate, or clip", id="auto"),
        pytest.param("diloco", {}, "`outer_momentum` amplifies", id="diloco"),
        pytest.param("downpour", {"reduction": "sum"}, 'Pass `reduction="mean"`', id="sum"),
        pytest.param("downpour", {"reduction": "mean"}, "stale updates make it oscillate", id="mean"),
    ],
)
def test_not_finite_names_the_remedy_of_the_strategy(tmp_path, scheme, options, remedy):
    with pytest.raises(Exception, match=f"is not finite at step.*{remedy}"):
        weight_error(tmp_path, strategy_of(scheme, **options), partial(SGD, lr=100), callbacks=[], devices=2)


class Jumps(Callback):
    """Add a value that float32 holds, and float16 does not."""

    def on_before_optimizer_step(self, trainer, module, optimizer):
        if trainer.global_step == 2:
            next(module.parameters()).data += 1e5


@pytest.mark.forks
@pytest.mark.cases("downpour-error")
@pytest.mark.parametrize(
    ("scheme", "nonfinite"),
    [(scheme, "error") for scheme in ("downpour", "elastic", "asynchronous", "local sgd", "local sgd, auto")]
    + [("downpour", "heal")],
)
def test_not_finite_names_the_range_of_float16(tmp_path, scheme, nonfinite):
    strategy = strategy_of(scheme, wire_dtype="float16", nonfinite=nonfinite, timeout=TIMEOUT)
    with pytest.raises(Exception, match=r'not finite.*`wire_dtype="float16"` holds values only up to 65,504'):
        fit(tmp_path, Linear(), strategy, callbacks=[Jumps()], max_epochs=20)


@pytest.mark.forks
@pytest.mark.long
def test_the_remedy_for_gossip_works(tmp_path):
    def error(**options):
        return weight_error(tmp_path, strategy_of("elastic", **options), partial(SGD, lr=0.7), 30, 128, [], devices=2)

    with pytest.raises(Exception, match="Pass `overlap=False`"):
        error(overlap=True)
    assert error(overlap=False) < 1e-5


@pytest.mark.forks
def test_default_gossip_is_stable_at_a_learning_rate_that_ddp_tolerates(tmp_path):
    assert weight_error(tmp_path, strategy_of("elastic"), partial(SGD, lr=0.6), 5, 128, [], devices=2) < 1e-5
