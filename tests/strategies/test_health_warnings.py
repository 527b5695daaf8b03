"""Every strategy names a straggler, and warns of replicas that have drifted too far apart."""

import logging
import time

import pytest
import torch
from helpers.forked_fit import Linear, fit, regression
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, GossipStrategy, LocalSGDStrategy
from lightning_gossip.coordination import stragglers
from lightning_gossip.coordination.bulletin import Bulletin
from lightning_gossip.replica.checks.drift import DriftCheck

pytestmark = pytest.mark.forks


def said_by(folder, module, strategy, **options):
    handler = logging.FileHandler(folder / "said.txt")
    logging.getLogger("lightning_gossip").addHandler(handler)
    try:
        fit(folder, module, strategy, **options)
    finally:
        logging.getLogger("lightning_gossip").removeHandler(handler)
        handler.close()
    return (folder / "said.txt").read_text().splitlines()


class Slow(Linear):
    def __init__(self, syncs):
        super().__init__()
        self.syncs = syncs

    def training_step(self, batch, batch_idx):
        time.sleep(0.15 * self.global_rank)
        self.log("loss", loss := super().training_step(batch, batch_idx), sync_dist=self.syncs)
        return loss


STRATEGIES = {
    "elastic": (ElasticGossipStrategy, {}),
    "sync_dist": (ElasticGossipStrategy, {}),
    "elastic, fault tolerance": (ElasticGossipStrategy, {"period": 8, "delay": 2, "min_replicas": 1}),
    "pull": (GossipStrategy, {}),
    "local sgd": (LocalSGDStrategy, {}),
    "diloco": (DiLoCoStrategy, {"period": 4}),
    "downpour": (DownpourStrategy, {}),
}


@pytest.mark.long
@pytest.mark.parametrize("name", STRATEGIES)
def test_a_straggler_is_named_once(tmp_path, monkeypatch, name):
    monkeypatch.setattr(stragglers, "WINDOW_SECONDS", 0)
    kind, arguments = STRATEGIES[name]
    strategy = kind(start_method="fork", **arguments)
    data = DataLoader(regression(96), 2)
    [said] = said_by(tmp_path, Slow(name == "sync_dist"), strategy, train=data, val=data, max_epochs=2)
    assert said.startswith("Waiting for rank 1 " if name == "downpour" else "Rank 1 is a straggler")


class Plotting(Linear):
    def training_step(self, batch, batch_idx):
        time.sleep(0.05)
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        time.sleep(0.5 * self.trainer.is_global_zero)


@pytest.mark.long
def test_work_at_the_end_of_an_epoch_makes_no_straggler(tmp_path, monkeypatch):
    monkeypatch.setattr(stragglers, "WINDOW_SECONDS", 0)
    data = DataLoader(regression(16), 2)
    assert not said_by(tmp_path, Plotting(), ElasticGossipStrategy(start_method="fork"), train=data, max_epochs=12)


@pytest.mark.long
def test_the_wait_for_rank_zeros_buffers_makes_no_straggler(tmp_path, monkeypatch):
    class WithQueue(Linear):
        def training_step(self, batch, batch_idx):
            time.sleep(0.05)
            self.queue.add_(self.global_rank + 1)
            return super().training_step(batch, batch_idx)

    fetch = Bulletin.fetch
    monkeypatch.setattr(Bulletin, "fetch", lambda *args: time.sleep(0.6) or fetch(*args))  # a slow link
    monkeypatch.setattr(stragglers, "WINDOW_STEPS", 8)
    monkeypatch.setattr(stragglers, "WINDOW_SECONDS", 0)
    module = WithQueue()
    module.register_buffer("queue", torch.zeros(4))
    data = DataLoader(regression(352), 2)
    assert not said_by(tmp_path, module, LocalSGDStrategy(start_method="fork"), train=data, max_epochs=1)


@pytest.mark.long
@pytest.mark.parametrize("kind", [ElasticGossipStrategy, LocalSGDStrategy])
def test_a_shorter_shard_makes_no_straggler_of_the_other_rank(tmp_path, monkeypatch, kind):
    class Unequal(Linear):
        has_own_data = True

        def train_dataloader(self):
            return DataLoader(regression(32 if self.global_rank else 12), 2)

        def training_step(self, batch, batch_idx):
            time.sleep(0.05)
            return super().training_step(batch, batch_idx)

    monkeypatch.setattr(stragglers, "WINDOW_STEPS", 16)
    monkeypatch.setattr(stragglers, "WINDOW_SECONDS", 0)
    said = said_by(tmp_path, Unequal(), kind(start_method="fork"), max_epochs=24, use_distributed_sampler=False)
    assert not [line for line in said if "straggler" in line]


def test_a_frozen_float8_parameter_does_not_prevent_the_warning_of_drift(caplog):
    DriftCheck({}, lambda: {"frozen": torch.ones(4).to(torch.float8_e4m3fn), "weight": torch.ones(4)}).note(0.6, 62)
    assert "drifted far apart" in caplog.text


def test_weights_near_zero_get_no_warning_of_drift(caplog):
    DriftCheck({}, lambda: {"weight": torch.full((8,), 0.03)}).note(0.6, 62)
    assert not caplog.messages


class Opposed(Linear):
    """The ranks' labels have opposite signs."""

    def training_step(self, batch, batch_idx):
        x, y = batch
        return super().training_step((x, y if self.global_rank else 1 - y), batch_idx)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.parametrize(("module", "warnings"), [(Opposed, 1), (Linear, 0)])
def test_a_large_drift_gets_one_warning(tmp_path, module, warnings):
    strategy = ElasticGossipStrategy(period=16, start_method="fork")
    said = said_by(tmp_path, module(), strategy, val=DataLoader(regression(), 24), max_epochs=4)
    assert len(said) == warnings
    assert all("at step 6," in line and "`period=16`" in line and "learning rate" in line for line in said)


@pytest.mark.parametrize(
    ("strategy", "ending"),
    [
        (ElasticGossipStrategy(), "Lower the learning rate."),
        (ElasticGossipStrategy(probability=0.01), "with `probability=0.01`."),
        (DownpourStrategy(), "with `n_push=5, n_pull=5`."),
    ],
    ids=["every step", "probability", "downpour"],
)
def test_the_warning_names_the_arguments_that_set_the_interval(strategy, ending, caplog):
    DriftCheck(strategy.scheme.as_json(), lambda: {"weight": torch.ones(4)}).note(1.7, 128)
    assert caplog.messages[0].endswith(ending)
