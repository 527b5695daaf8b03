"""A `fit` with the Trainer's defaults sends one consensus model for each epoch, and saves what it has validated."""

import os
import signal

import lightning.pytorch as pl
import pytest
import torch
from helpers.collective_bytes import count_collectives, here
from helpers.forked_fit import fit, recorded
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy
from lightning_gossip.replica.consensus import compressed_mean

pytestmark = pytest.mark.forks

MODEL = 4 * 256 * 256  # bytes


class Square(pl.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(256, 256, bias=False)

    def training_step(self, batch, index):
        return self.layer(batch).square().mean()

    def validation_step(self, batch, index):
        recorded(self)["validated"] = self.layer.weight.detach().clone()

    def on_train_end(self):
        recorded(self)["sent"] = here.sent / MODEL

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=2e-4)


def run(folder, monkeypatch, module, strategy, **kwargs):
    count_collectives(monkeypatch)
    monkeypatch.setattr(here, "sent", 0)
    data = DataLoader(torch.randn(16, 256, generator=torch.Generator().manual_seed(1)))
    kwargs = {"max_epochs": 3, "limit_val_batches": 1, "enable_checkpointing": True} | kwargs
    ranks = fit(folder, module, strategy, train=data, val=data, **kwargs)
    saved = torch.load(max(folder.glob("checkpoints/*.ckpt")), weights_only=True)
    return ranks, saved["state_dict"]["layer.weight"]


def case(strategy, models, long=False, **arguments):
    name = "-".join([strategy.__name__, *arguments])
    return pytest.param(strategy, arguments, models, id=name, marks=[pytest.mark.long] * long)


@pytest.mark.cases("LocalSGDStrategy-period")
@pytest.mark.parametrize(
    ("strategy", "arguments", "models"),
    [
        case(LocalSGDStrategy, 0.133, period=3, wire_dtype="int4"),
        case(LocalSGDStrategy, 1, period=3),
        case(LocalSGDStrategy, 0.133, long=True, period=3, wire_dtype="int4", min_replicas=1),
        case(DiLoCoStrategy, 0.133, long=True, period=3),
        case(ElasticGossipStrategy, 0.133, period=3, wire_dtype="int4"),
        case(ElasticGossipStrategy, 0.133, period=3, delay=2, wire_dtype="int4"),  # one is in flight at the end
        case(ElasticGossipStrategy, 0.133, long=True, period=3, wire_dtype="int4", asynchronous=True),
        case(DownpourStrategy, 1, n_push=3, n_pull=3),
    ],
)
def test_one_model_for_each_epoch(tmp_path, monkeypatch, strategy, arguments, models):
    if strategy is not DownpourStrategy:
        arguments = arguments | {"overlap": True}  # or the last round would leave equal replicas, which send nothing
    ranks, saved = run(tmp_path, monkeypatch, Square(), strategy(start_method="fork", **arguments))
    for seen in ranks:
        assert seen["sent"] == pytest.approx(3 * models, abs=0.02)
        assert torch.equal(seen["validated"], saved)
        assert torch.equal(seen["state"]["layer.weight"], saved)


@pytest.mark.long
def test_replicas_of_several_ranks_send_differences_too(tmp_path, monkeypatch):
    def finals(wire_dtype):
        strategy = LocalSGDStrategy(period=100, wire_dtype=wire_dtype, replica_size=2, start_method="fork")
        ranks, _ = run(tmp_path / str(wire_dtype), monkeypatch, Square(), strategy, devices=4, max_epochs=1)
        return [seen["state"]["layer.weight"] for seen in ranks]

    exact, (first, *others) = finals(None)[0], finals("int4")
    assert all(torch.equal(first, other) for other in others)
    assert 0 < (first - exact).norm() < 0.2 * (exact - Square().layer.weight).norm()


class ChangedBeforeSaving(Square):
    def on_train_epoch_end(self):
        if self.global_rank == 1:
            self.layer.weight.data[0, 0] += 2**-6


def test_a_change_on_one_rank_after_the_validation_is_saved(tmp_path, monkeypatch):
    strategy = LocalSGDStrategy(period=3, wire_dtype="int4", start_method="fork")
    ranks, saved = run(tmp_path, monkeypatch, ChangedBeforeSaving(), strategy, max_epochs=1)
    for seen in ranks:
        assert float((saved - seen["validated"])[0, 0]) == pytest.approx(2**-7, rel=0.02)
        assert torch.equal(seen["state"]["layer.weight"], saved)


@pytest.mark.parametrize("period", [3, 4], ids=["last step between pushes", "last step pushes and pulls"])
def test_a_change_on_one_worker_after_the_validation_is_saved(tmp_path, monkeypatch, period):
    class Sets(Square):
        def on_train_epoch_end(self):
            if self.global_rank == 1:
                self.layer.weight.data[0, 0] = 1

    strategy = DownpourStrategy(n_push=period, n_pull=period, load_balancing=False, start_method="fork")
    ranks, saved = run(tmp_path, monkeypatch, Sets(), strategy, max_epochs=1)
    for seen in ranks:
        expected = seen["validated"].clone()
        expected[0, 0] = (expected[0, 0] + 1) / 2
        torch.testing.assert_close(saved, expected)
        assert torch.equal(seen["state"]["layer.weight"], saved)


@pytest.mark.faults
def test_a_rank_is_lost_while_differences_are_under_way(tmp_path, monkeypatch):
    start, started = compressed_mean.start_all_gather, []

    def dying(tensor):
        started.append(tensor)
        if torch.distributed.get_rank() == 2 and len(started) == 4:
            torch.save({}, tmp_path / "rank_2.pt")
            os.kill(os.getpid(), signal.SIGKILL)
        return start(tensor)

    monkeypatch.setattr(compressed_mean, "MESSAGE", 2**11)
    monkeypatch.setattr(compressed_mean, "start_all_gather", dying)
    strategy = LocalSGDStrategy(period=4, wire_dtype="int4", min_replicas=2, start_method="fork")
    (*survivors, lost), saved = run(tmp_path, monkeypatch, Square(), strategy, devices=3, max_epochs=1)
    assert not lost
    assert 0 < (saved - Square().layer.weight).abs().max() < 6 * 4e-4  # six steps of AdamW
    for seen in survivors:
        assert torch.equal(seen["validated"], saved)
        assert torch.equal(seen["state"]["layer.weight"], saved)


class SavedAtTheStart(Square):
    def on_train_epoch_start(self):
        self.trainer.save_checkpoint(f"{self.trainer.default_root_dir}/start.ckpt")


@pytest.mark.long
def test_the_same_replicas_after_a_resume_give_no_new_anchor(tmp_path, monkeypatch):
    def final(folder, **kwargs):
        saver = pl.callbacks.ModelCheckpoint(folder / "checkpoints", "{epoch}", save_top_k=-1)
        strategy = ElasticGossipStrategy(period=3, wire_dtype="int4", start_method="fork")
        ranks, _ = run(folder, monkeypatch, SavedAtTheStart(), strategy, callbacks=[saver], max_epochs=2, **kwargs)
        return ranks[0]["state"]["layer.weight"]

    whole = final(tmp_path / "whole")
    assert torch.equal(whole, final(tmp_path / "resumed", ckpt_path=tmp_path / "whole/checkpoints/epoch=0.ckpt"))
