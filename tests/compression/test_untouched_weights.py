"""Sparse embeddings: unused rows keep their exact values, and the final model has the updates of the used ones."""

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded
from helpers.forked_ranks import run_processes
from helpers.slow_ranks import rounds_within
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy, ElasticGossipStrategy, LocalSGD, LocalSGDStrategy
from lightning_gossip.exchange.rounds.timer import Timer
from lightning_gossip.rules import sync_interval

AUTO = {"period": "auto", "wire_dtype": "auto"}
CASES = {
    "auto": (LocalSGDStrategy, AUTO, None),
    **{f"signs of {m}": (LocalSGDStrategy, AUTO, m) for m in (3, 7, 15, 31)},
    **{name: (LocalSGDStrategy, {"period": 8, "wire_dtype": name}, None) for name in ("int4", "int8", "bfloat16")},
    "diloco": (DiLoCoStrategy, {}, None),
    **{
        f"gossip, {name}": (ElasticGossipStrategy, {"period": 8, "wire_dtype": name}, None)
        for name in ("int4", "bfloat16")
    },
}


@pytest.fixture(autouse=True)
def _a_small_model_is_compressed(monkeypatch):
    monkeypatch.setattr(sync_interval, "LEAST_PART", 64)
    monkeypatch.setattr(sync_interval, "OWN_WORK", float("inf"))


class OddRows(Linear):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Embedding(4096, 64, padding_idx=0)

    def training_step(self, batch, batch_idx):
        return (self.layer(batch) - 1).square().mean()

    def on_train_batch_end(self, *args):
        recorded(self)["replica"] = self.layer.weight.detach().clone()

    def validation_step(self, batch, batch_idx):
        recorded(self)["validated"] = self.layer.weight.detach().clone()

    def on_train_end(self):
        recorded(self)["codes"] = {entry.get("code") for entry in getattr(self.trainer.strategy.exchange, "record", ())}

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), fused=True)


@rounds_within(4)
def train(folder, kind, arguments):
    """Return the ranks' records after 120 steps."""
    rows = 2 * torch.randint(2048, (240, 64), generator=torch.Generator().manual_seed(0)) + 1
    rows[:, 0] = 0
    strategy = kind(**arguments, load_balancing=False, start_method="fork", timeout=TIMEOUT)
    saving = {"callbacks": [ModelCheckpoint(folder, "saved")], "enable_checkpointing": True}
    return fit(folder, OddRows(), strategy, train=DataLoader(rows), val=DataLoader(rows[:2]), max_epochs=1, **saving)


@pytest.mark.forks
@pytest.mark.cases("signs of 15")
@pytest.mark.parametrize(("kind", "arguments", "m"), CASES.values(), ids=CASES)
def test_unused_rows_keep_their_exact_values(tmp_path, monkeypatch, kind, arguments, m):
    if m:
        monkeypatch.setattr(sync_interval, "code_for", lambda *_: m)
    ranks, start = train(tmp_path, kind, arguments), OddRows().layer.weight
    assert not m or m in ranks[0]["codes"]
    saved = torch.load(tmp_path / "saved.ckpt")["state_dict"]["layer.weight"]
    for rank in ranks:
        for weight in (rank["replica"], rank["validated"], rank["state"]["layer.weight"], saved):
            assert torch.equal(weight[::2], start[::2])
            assert not torch.equal(weight[1::2], start[1::2])


def missing_share(model, replicas):
    """Return the distance of a model to the replicas' mean, relative to how far that mean has moved."""
    mean = sum(replicas) / len(replicas)
    return float((model - mean).norm() / (mean - OddRows().layer.weight.detach()).norm())


@pytest.mark.forks
@pytest.mark.long
def test_the_end_of_fit_sends_what_the_last_validation_left_out(tmp_path, monkeypatch):
    monkeypatch.setattr(sync_interval, "code_for", lambda *_: 31)
    monkeypatch.setattr(sync_interval, "FINAL_SHARE", 1e6)
    monkeypatch.setattr("lightning_gossip.exchange.rounds.adaptive.weight_of", lambda samples: 1.0)
    first, second = train(tmp_path, LocalSGDStrategy, AUTO)
    replicas, final = [first["replica"], second["replica"]], first["state"]["layer.weight"]
    assert torch.equal(final, second["state"]["layer.weight"])
    assert missing_share(final, replicas) < 0.1 < 0.3 < missing_share(first["validated"], replicas)


@pytest.mark.forks
@pytest.mark.parametrize("has_time", [True, False])
def test_adopting_the_consensus_sends_the_residuals_or_warns(tmp_path, monkeypatch, caplog, has_time):
    monkeypatch.setattr(sync_interval, "code_for", lambda *_: 31)
    monkeypatch.setattr(sync_interval, "FINAL_SHARE", 1e6 if has_time else 0)
    monkeypatch.setattr("lightning_gossip.exchange.rounds.adaptive.weight_of", lambda samples: 1.0)

    def body(rank):
        layer = OddRows().layer
        with LocalSGD(layer, **AUTO) as replicas:
            while not all(replicas.gather(bool(replicas.record))):
                with replicas.step():
                    layer.weight.data[rank::4] += 0.001
            replica = layer.weight.detach().clone()
            replicas.adopt_consensus()
        return replica, layer.weight.detach(), "The final model leaves out updates" in caplog.text

    replicas, finals, warned = zip(*run_processes(tmp_path, 2, body), strict=True)
    assert (missing_share(finals[0], replicas) < 0.1) == has_time
    assert warned == (not has_time,) * 2


@pytest.mark.parametrize(("steps", "code"), [(10, 15), (400, 15), (600, 7), (1100, 3), (3900, 3), (4100, 0)])
def test_the_final_average_takes_a_twentieth_of_the_run_or_one_round(steps, code):
    timer = Timer(2, chooses_code=True)
    timer.elements = 2**20
    for now in (0.0, 1.0):
        timer.begin_step(now, own=0.0)
    timer.met(1.0, [report := timer.report()] * 2, report)
    timer.note_link(3, nbytes=int(4.25 * 2**17), seconds=200)  # int4 takes 200 steps
    assert timer.final_request(steps) == code
