"""One rank of a `fit` computes NaN: validations, checkpoints and the final model stay finite."""

import csv
import math

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Recorder, fit, recorded
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.forks, pytest.mark.faults]

STEPS = 10
"""Of an epoch."""

KINDS = ["elastic", "pull", "outer step", "asynchronous", "local sgd", "diloco", "local sgd, auto", "downpour"]
ELASTIC = {"min_replicas": 1, "lost_after": TIMEOUT}


class Faulty(pl.LightningModule):
    """Multiplies the inputs of some ranks by ``factor`` in some steps, counted from 1."""

    def __init__(self, steps, ranks=(1,), factor=math.nan, norm=nn.BatchNorm1d):
        super().__init__()
        torch.manual_seed(0)
        self.steps, self.ranks, self.factor = steps, ranks, factor
        self.net = nn.Sequential(nn.Linear(4, 8), norm(8), nn.Linear(8, 1))
        self.register_buffer("mask", torch.tensor([0, -math.inf]), persistent=False)

    def training_step(self, x):
        is_faulty = self.global_rank in self.ranks and self.global_step + 1 in self.steps
        return (self.net(x * (self.factor if is_faulty else 1)) - x[:, :1]).square().mean()

    def on_train_batch_end(self, *_):
        recorded(self)["replica"] = {name: value.clone() for name, value in self.state_dict().items()}

    def validation_step(self, x):
        self.log("val_loss", (self.net(x) - x[:, :1]).square().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


class Outcome(Recorder):
    def on_train_end(self, trainer, module):
        self.seen |= {"members": trainer.strategy.members, "stats": trainer.strategy.exchange.stats}


def train(folder, module, scheme, own=(), devices=2, callbacks=(), **options):
    rarely = {"n_push": 8} if "downpour" in scheme else {} if "auto" in scheme else {"period": 8}
    strategy = strategy_of(scheme, timeout=TIMEOUT, load_balancing=False, **rarely | dict(own))
    samples = torch.randn(8 * STEPS * devices, 4, generator=torch.Generator().manual_seed(0))
    options |= {"train": DataLoader(samples, 8), "val": DataLoader(samples[:24], 12), "recorder": Outcome(folder)}
    options |= {"callbacks": [*callbacks, ModelCheckpoint(folder, save_last=True)], "enable_checkpointing": True}
    options |= {"logger": CSVLogger(folder, version=0), "log_every_n_steps": 5}
    return fit(folder, module, strategy, devices=devices, **{"max_epochs": 2} | options)


def is_finite(tree):
    return all(leaf.isfinite().all() for leaf in tree_leaves(tree) if torch.is_tensor(leaf))


def saved(path):
    return torch.load(path) | {"callbacks": None}  # ModelCheckpoint's best score starts at infinity


def assert_finite_output(folder, ranks, validations=2):
    assert is_finite([rank["state"] for rank in ranks])
    assert is_finite(saved(folder / "last.ckpt"))
    rows = csv.DictReader((folder / "lightning_logs/version_0/metrics.csv").read_text().splitlines())
    assert [math.isfinite(float(row["val_loss"])) for row in rows] == [True] * validations


@pytest.mark.cases("elastic-consensus")
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
@pytest.mark.parametrize("scheme", KINDS)
def test_nan_after_the_last_exchange_is_an_error_and_the_checkpoint_stays(tmp_path, scheme, evaluate):
    with pytest.raises(Exception, match="the replica of rank 1 is not finite at step"):
        train(tmp_path, Faulty([2 * STEPS]), scheme, {"evaluate": evaluate})
    checkpoint = saved(tmp_path / "last.ckpt")
    assert checkpoint["global_step"] == STEPS
    assert is_finite(checkpoint)


@pytest.mark.long
@pytest.mark.parametrize("scheme", KINDS)
def test_with_min_replicas_the_model_is_the_mean_of_the_healthy_replicas(tmp_path, scheme):
    first, _, last = ranks = train(tmp_path, Faulty([2 * STEPS]), scheme, ELASTIC, devices=3)
    assert_finite_output(tmp_path, ranks)
    assert [rank["stats"].healed for rank in ranks] == [0, 1, 0]
    # the other schemes still exchange after the last batch
    for name in () if scheme in ("asynchronous", "local sgd, auto", "downpour") else first["state"]:
        mean = (first["replica"][name] + last["replica"][name]) / 2
        torch.testing.assert_close(first["state"][name], mean, check_dtype=False)


@pytest.mark.long
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
@pytest.mark.parametrize("saves", [True, False])
def test_rank_zero_is_healed_without_a_validation(tmp_path, monkeypatch, evaluate, saves):
    if not saves:
        monkeypatch.setattr(ModelCheckpoint, "_save_checkpoint", lambda *_: None)
    ranks = train(tmp_path, Faulty([2 * STEPS], [0]), "elastic", ELASTIC | {"evaluate": evaluate}, limit_val_batches=0)
    assert is_finite([rank["state"] for rank in ranks])
    assert [is_finite(saved(file)) for file in tmp_path.glob("*.ckpt")] == [True] * 2 * saves


@pytest.mark.cases("elastic-1")
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("scheme", KINDS)
def test_an_fp16_overflow_does_not_ruin_batch_norm(tmp_path, scheme, rank):
    precision = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=16))
    ranks = train(tmp_path, Faulty([3], [rank], factor=1e6), scheme, plugins=precision)
    assert_finite_output(tmp_path, ranks)
    assert [rank["stats"].healed for rank in ranks] == [0, 0]


@pytest.mark.long
@pytest.mark.parametrize("step", [3, STEPS])
@pytest.mark.parametrize("scheme", KINDS)
def test_healing_includes_batch_norm_and_the_average_of_a_callback(tmp_path, scheme, step):
    average = pl.callbacks.EMAWeightAveraging(decay=0.9)
    ranks = train(tmp_path, Faulty([step]), scheme, ELASTIC, callbacks=[average])
    assert_finite_output(tmp_path, ranks)
    assert is_finite([rank["replica"] for rank in ranks])


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["local sgd", "diloco", "elastic", "downpour"])
def test_the_others_keep_syncing_if_a_rank_is_nan_in_every_step(tmp_path, scheme):
    torch.save(None, tmp_path / "rank_1.pt")
    often = {"n_push" if scheme == "downpour" else "period": 2}
    module = Faulty(range(1000), norm=nn.Identity)
    first, faulty, last = train(tmp_path, module, scheme, ELASTIC | often, devices=3, max_epochs=3)
    assert faulty is None
    assert first["members"] == (0, 2)
    assert scheme == "downpour" or first["stats"].exchanges >= STEPS
    assert_finite_output(tmp_path, [first, last], validations=3)


@pytest.mark.long
@pytest.mark.parametrize("step", [3, STEPS])
def test_all_ranks_of_a_replica_are_healed(tmp_path, step):
    ranks = train(tmp_path, Faulty([step]), "elastic", ELASTIC | {"replica_size": 2}, devices=4)
    assert_finite_output(tmp_path, ranks)
    assert torch.equal(ranks[0]["replica"]["net.0.weight"], ranks[1]["replica"]["net.0.weight"])


class SavesAverage(pl.Callback):
    def on_save_checkpoint(self, trainer, module, checkpoint):
        checkpoint["state_dict"]["average"] = torch.tensor([math.nan, 1.0, 2.0][trainer.global_rank])


@pytest.mark.long
def test_what_a_hook_adds_to_a_checkpoint_is_averaged_over_the_healthy_ranks(tmp_path):
    train(tmp_path, Faulty([]), "elastic", devices=3, callbacks=[SavesAverage()], max_epochs=1)
    assert torch.load(tmp_path / "last.ckpt")["state_dict"]["average"] == 1.5


@pytest.mark.long
def test_a_server_that_overflows_is_not_saved(tmp_path):
    module = Faulty([])
    module.configure_optimizers = lambda: torch.optim.Adam(module.parameters(), 100.0)
    optimizer = {"class_path": "torch.optim.SGD", "init_args": {"lr": 1e38}}
    with pytest.raises(Exception, match="infinite values in the consensus model"):
        train(tmp_path, module, "downpour", {"server_optimizer": optimizer, "n_pull": 1000})
    assert not (tmp_path / "last.ckpt").exists()
