"""`wire_dtype="auto"`: trainings equal a replay of their record that does not use the package."""

import os
import signal
import time
from copy import deepcopy
from itertools import cycle

import numpy as np
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded
from helpers.forked_ranks import run_processes
from helpers.signs_replay import as_signs
from helpers.slow_ranks import rounds_within
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy, ElasticGossipStrategy, LocalSGD, LocalSGDStrategy
from lightning_gossip.rules import sync_interval

LR, SHAPES = 0.02, {"layer.weight": (64, 128), "layer.bias": (64,)}
OPTIONS = {"period": "auto", "wire_dtype": "auto", "start_method": "fork", "timeout": TIMEOUT}


@pytest.fixture(autouse=True)
def _a_small_model_has_parts(monkeypatch):
    monkeypatch.setattr(sync_interval, "LEAST_PART", 64)
    monkeypatch.setattr(sync_interval, "OWN_WORK", float("inf"))


@pytest.fixture
def slow(monkeypatch):
    """Let the code change as on a slow link whose rate changes."""
    monkeypatch.setattr(sync_interval, "FINAL_SHARE", 0)
    requests = cycle([7] * 5 + [15] * 5)
    monkeypatch.setattr(sync_interval, "code_for", lambda *_: next(requests))


def target(batch, name):
    return np.random.default_rng([batch, len(name)]).normal(1, 1, SHAPES[name])


def values(tensors):
    return {name: tensors[name].detach().numpy().copy() for name in SHAPES}


class Pulled(Linear):
    """Each batch pulls all weights towards its own target. Records what a replay needs."""

    def __init__(self, *pauses):
        super().__init__()
        self.layer, self.pauses = torch.nn.Linear(128, 64, dtype=torch.float64), pauses

    def loss(self, batch):
        return sum((p - torch.from_numpy(target(batch, n))).square().sum() / 2 for n, p in self.named_parameters())

    def on_train_start(self):
        recorded(self).update(start=values(self.state_dict()), batches=[], validated=[])

    def training_step(self, batch, batch_idx):
        recorded(self)["batches"].append(int(batch))
        time.sleep(self.pauses[self.global_rank])
        return self.loss(int(batch))

    def validation_step(self, batch, batch_idx):
        recorded(self).setdefault("validated", []).append(values(self.state_dict()))

    def on_train_end(self):
        exchange = self.trainer.strategy.exchange
        recorded(self).update(final=values(self.state_dict()), record=exchange.record, stats=exchange.stats)
        recorded(self).update(common=values(exchange.global_parameters), request=exchange._timer.request)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR)


def replay(ranks, name):
    """Return the global value of a parameter, and its value in the final model."""
    a = ranks[0]["start"][name].copy()
    thetas, made, since = [a.copy() for _ in ranks], [0] * len(ranks), np.zeros((8, len(ranks)), int)

    def train(rank, last):
        for batch in ranks[rank]["batches"][made[rank] : last]:
            thetas[rank] -= LR * (thetas[rank] - target(batch, name))
        made[rank] = last

    def mean(terms, eighths):
        samples = made - since[eighths].min(0)
        return np.average(terms, axis=0, weights=np.sqrt(samples) if samples.any() else None)

    for entries in zip(*(rank["record"] for rank in ranks), strict=True):
        for rank, entry in enumerate(entries):
            train(rank, entry["posted"])
        eighths = slice(*entries[0].get("range", (0, 8)))
        rows = slice(*entries[0].get("rows", {name: (0, 64)}).get(name, (0, 0)))
        sent = [as_signs((a - theta)[rows], entries[0]["code"]) for theta in thetas]
        a[rows] -= (delta := mean(sent, eighths))
        since[eighths] = made
        for rank, entry in enumerate(entries):
            train(rank, entry["applied"])
            thetas[rank][rows] += sent[rank] - delta
    for rank, seen in enumerate(ranks):
        train(rank, len(seen["batches"]))
    m = max(rank["request"] for rank in ranks)
    last = [as_signs(theta - a, m) if a.size >= 2048 else theta - a for theta in thetas]
    return a, a + mean(last, slice(None))


def check(ranks):
    assert {entry["code"] for entry in ranks[0]["record"]} >= {7, 15}
    check_equal(ranks)
    for name in SHAPES:
        common, final = replay(ranks, name)
        np.testing.assert_allclose(ranks[0]["common"][name], common, rtol=0, atol=1e-10)
        np.testing.assert_allclose(ranks[0]["final"][name], final, rtol=0, atol=1e-10)


def check_equal(ranks):
    for rank in ranks:
        np.testing.assert_equal((rank["common"], rank["final"]), (ranks[0]["common"], ranks[0]["final"]))


@rounds_within(4)
def train(folder, module, batches=60, own=None, **options):
    strategy = LocalSGDStrategy(**OPTIONS, **{"load_balancing": True} | (own or {}))
    data = {"train": DataLoader(range(batches)), "val": DataLoader(range(len(module.pauses))), "max_epochs": 2}
    return fit(folder, module, strategy, devices=len(module.pauses), **data | options)


@pytest.mark.forks
@pytest.mark.cases("two ranks")
@pytest.mark.usefixtures("slow")
@pytest.mark.parametrize(
    ("pauses", "own"),
    [((0.005, 0.01), {}), ((0.01, 0.01, 0.02), {"min_replicas": 1})],
    ids=["two ranks", "three ranks, elastic"],
)
def test_a_fit_equals_its_replay_and_returns_what_it_has_validated_and_saved(tmp_path, pauses, own):
    saving = {"callbacks": [ModelCheckpoint(tmp_path, "saved", enable_version_counter=False)]}
    ranks = train(tmp_path, Pulled(*pauses), 120, own, enable_checkpointing=True, **saving)
    check(ranks)
    for rank in ranks:
        np.testing.assert_equal(rank["validated"][-1], rank["final"])
    np.testing.assert_equal(values(torch.load(tmp_path / "saved.ckpt")["state_dict"]), ranks[0]["final"])


@pytest.mark.forks
def test_a_fast_link_gets_4_bits_after_a_first_round_of_signs(tmp_path, monkeypatch):
    monkeypatch.setattr(sync_interval, "CYCLE", 1e9)
    ranks = train(tmp_path, Pulled(0.005, 0.005))
    first, *_, last = ranks[0]["record"]
    assert (first["code"], first["range"], last.get("code")) == (3, [0, 1], None)
    check_equal(ranks)
    np.testing.assert_equal(ranks[0]["final"], ranks[0]["common"])


class Swapping(Pulled):
    """Validates other weights than it trains, as a moving average does."""

    def on_validation_start(self):
        self.own = deepcopy(self.state_dict())
        self.load_state_dict({name: torch.from_numpy(target(self.global_rank, name)) for name in SHAPES})

    def on_validation_end(self):
        self.load_state_dict(self.own)


@pytest.mark.forks
@pytest.mark.usefixtures("slow")
def test_weights_that_are_swapped_in_for_a_validation_do_not_travel_as_signs(tmp_path):
    ranks = train(tmp_path, Swapping(0.005, 0.005), max_epochs=1)
    for name in SHAPES:
        *ends, validated = (
            values.ravel() for values in (target(0, name), target(1, name), ranks[0]["validated"][-1][name])
        )
        assert np.linalg.lstsq(np.stack(ends, 1), validated)[1] < 1e-3 * np.square(validated).sum(), "a weighted mean"


def steps(replicas, module, batches):
    optimizer = torch.optim.SGD(module.parameters(), LR)
    for batch in batches:
        with replicas.step():
            optimizer.zero_grad()
            module.loss(batch).backward()
            optimizer.step()
            time.sleep(0.005)


@pytest.mark.forks
@pytest.mark.usefixtures("slow")
def test_a_loop_equals_its_replay_and_resumes_with_signs_in_flight(tmp_path):
    def body(rank):
        with LocalSGD(module := Pulled(), period="auto", wire_dtype="auto") as replicas:
            exchange, seen = replicas._run.exchange, {"start": values(module.state_dict()), "batches": []}
            while not all(replicas.gather(len(exchange.record) > 12 and exchange.in_flight)):
                seen["batches"].append(batch := 2 * len(seen["batches"]) + rank)
                steps(replicas, module, [batch])
                replicas.gather(None)  # a posted round is in flight after a barrier, until the end of the next step
            state, before = replicas.state_dict(), deepcopy(module)
            with replicas.consensus():
                seen |= {"final": values(module.state_dict()), "common": values(exchange.global_parameters)}
            seen |= {"record": replicas.record, "request": exchange._timer.request}
        with LocalSGD(resumed := deepcopy(before), period="auto", wire_dtype="auto") as replicas:
            resumed.load_state_dict(before.state_dict())
            replicas.load_state_dict(state)
            with replicas.consensus():
                seen["resumed"] = values(resumed.state_dict())
        return seen | {"replicas": [values(each.state_dict()) for each in (before, module, resumed)]}

    check(ranks := run_processes(tmp_path, 2, body))
    for rank in ranks:
        before, continued, resumed = rank["replicas"]
        assert (before["layer.weight"] != continued["layer.weight"]).any()
        np.testing.assert_equal((resumed, rank["resumed"]), (continued, rank["final"]))


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.usefixtures("slow")
def test_a_fit_resumes_with_what_its_replicas_have_kept(tmp_path):
    saving = {"callbacks": [ModelCheckpoint(tmp_path, "saved", enable_version_counter=False)]}
    first = train(tmp_path, Pulled(0.005, 0.005), max_epochs=1, enable_checkpointing=True, **saving)
    ranks = train(tmp_path, Pulled(0.005, 0.005), ckpt_path=tmp_path / "saved.ckpt")
    check_equal(ranks)
    assert (ranks[0]["start"]["layer.weight"] != ranks[1]["start"]["layer.weight"]).any()
    assert ranks[0]["final"]["layer.weight"].mean() > first[0]["final"]["layer.weight"].mean()


class WithNan(Pulled):
    def on_train_batch_end(self, *args):
        if self.global_rank == 1 and len(recorded(self)["batches"]) == 10:
            self.layer.weight.data.fill_(float("nan"))


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.usefixtures("slow")
def test_a_replica_with_nan_returns_to_the_global_parameters(tmp_path):
    ranks = train(tmp_path, WithNan(0.005, 0.005), own={"nonfinite": "heal"})
    check_equal(ranks)
    assert [rank["stats"].healed for rank in ranks] == [0, 1]
    assert np.isfinite(ranks[0]["final"]["layer.weight"]).all()


class UntilRejoined(Pulled):
    """Ends the training some rounds after a rank has joined. Rank 1 is killed once, within a round."""

    def on_train_batch_end(self, *args):
        strategy = self.trainer.strategy
        if self.global_rank == 1 and not strategy.coordinator.incarnation and len(strategy.exchange.record) > 3:
            if strategy.exchange._posted or strategy.exchange.in_flight:
                os.kill(os.getpid(), signal.SIGKILL)
        elif strategy.coordinator.incarnation and len(strategy.exchange.record) >= 4:
            self.trainer.should_stop = True


@pytest.mark.forks
@pytest.mark.faults
@pytest.mark.long
@pytest.mark.usefixtures("slow")
def test_signs_continue_without_a_killed_rank_and_with_its_successor(tmp_path):
    module, own = UntilRejoined(0.01, 0.02, 0.03), {"min_replicas": 1, "restarts": 1}
    ranks = train(tmp_path, module, 120, own, max_epochs=50, limit_val_batches=0)
    check_equal(ranks)
    assert sum(entry["code"] in (7, 15) and entry["ranks"] == [0, 1, 2] for entry in ranks[1]["record"]) >= 3


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.usefixtures("slow")
def test_replicas_of_two_ranks_end_with_one_model(tmp_path):
    class OfFirst(Pulled):
        def on_train_end(self):
            recorded(self).update(final=values(self.state_dict()), common=None)
            recorded(self)["record"] = getattr(self.trainer.strategy.exchange, "record", None)

    check_equal(ranks := train(tmp_path, OfFirst(*[0.005] * 4), own={"replica_size": 2, "load_balancing": None}))
    assert ranks[0]["record"][-1]["code"] in (7, 15)


@pytest.mark.parametrize(
    "make", [ElasticGossipStrategy, LocalSGDStrategy, lambda **given: LocalSGD(Linear(), period=4, **given)]
)
def test_other_schemes_refuse_it_by_name(make):
    with pytest.raises(ValueError, match="`wire_dtype='auto'` is only for LocalSGD with `period='auto'`"):
        make(wire_dtype="auto")


def test_for_diloco_it_still_means_4_bits():
    assert DiLoCoStrategy("auto", wire_dtype="auto").scheme.as_json()["wire_dtype"] == "int4"
