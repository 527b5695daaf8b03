"""`period="auto"`: a training at unequal speeds equals a replay of its record that does not use the package."""

import os
import signal
import time
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.forked_ranks import fork, run_processes
from helpers.ports import free_port
from helpers.slow_ranks import steps_lasting
from helpers.waiting import TIMEOUT, until
from lightning.pytorch import LightningDataModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_gossip import DiLoCo, DiLoCoStrategy, LocalSGD, LocalSGDStrategy
from lightning_gossip.coordination.store.server import listen
from lightning_gossip.exchange.outer_state import Cut

pytestmark = pytest.mark.forks

LR, ROWS, BATCH = 0.02, 360, 3
X, Y = (part.numpy() for part in regression(ROWS).tensors)
NUMBERED = TensorDataset(*regression(ROWS).tensors, torch.arange(ROWS))
OPTIONS: dict[str, Any] = {"period": "auto", "start_method": "fork", "timeout": TIMEOUT}
BALANCED = OPTIONS | {"load_balancing": True}
OUTER = {"outer_lr": 0.7, "outer_momentum": 0.5, "outer_warmup": 40, "wire_dtype": None}


@pytest.fixture(autouse=True)
def _rounds_follow_only_the_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """One stall of a busy machine would otherwise postpone the next round until after these short trainings."""
    monkeypatch.setattr("lightning_gossip.rules.sync_interval.TRANSFERS", 0)
    monkeypatch.setattr("lightning_gossip.rules.sync_interval.OWN_WORK", float("inf"))


def flat(layer: Any) -> np.ndarray:
    return torch.cat([layer.weight[0], layer.bias]).detach().numpy().copy()


def replay(ranks: list[dict[str, Any]], lr: float = 1, momentum: float = 0, warmup: int = 0) -> tuple[Any, Any]:
    """Return the global parameters and the final model, from each rank's ``start``, ``batches`` and ``record``."""
    a, v = ranks[0]["start"].copy(), 0.0
    thetas, made = [a.copy() for _ in ranks], [0] * len(ranks)

    def train(rank: int, last: int) -> None:
        for rows in ranks[rank]["batches"][made[rank] : last]:
            x = np.c_[X[rows], np.ones(len(rows))]
            thetas[rank] = thetas[rank] - LR * 2 * x.T @ (x @ thetas[rank] - Y[rows]) / len(rows)
        made[rank] = last

    def mean(since: Any) -> Any:
        samples = [sum(map(len, rank["batches"][since[k] : made[k]])) for k, rank in enumerate(ranks)]
        return samples, np.average(thetas, axis=0, weights=np.sqrt(samples) if any(samples) else None)

    since = np.zeros((8, len(ranks)), int)  # for each eighth of the model
    for entries in zip(*(rank["record"] for rank in ranks), strict=True):
        for rank, entry in enumerate(entries):
            train(rank, entry["posted"])
        eighths, rows = slice(*entries[0].get("range", (0, 8))), entries[0].get("rows")
        sent = np.full(4, rows is None)
        for name, (low, high) in (rows or {}).items():
            sent[{"layer.weight": 0, "layer.bias": 3}[name] :][low:high] = True
        samples, average = mean(since[eighths].min(0))
        assert all(entry["samples"] == samples and entry["step"] == entries[0]["step"] for entry in entries)
        part = min(1, entries[0]["step"] / warmup) if warmup else 1
        v = part * momentum * v + (a - average)
        a = a - sent * (1 + part * (lr - 1)) * (a - average + part * momentum * v)
        since[eighths] = made
        for rank, entry in enumerate(entries):
            move = sent * (a - thetas[rank])
            train(rank, entry["applied"])
            thetas[rank] = thetas[rank] + move
    for rank, seen in enumerate(ranks):
        train(rank, len(seen["batches"]))
    return a, mean(since.min(0))[1]


def check(ranks: list[dict[str, Any]], *outer: Any, rounds: int = 2) -> None:
    start, final = replay(ranks, *outer)
    assert len(ranks[0]["record"]) >= rounds
    for rank in ranks:
        np.testing.assert_array_equal(rank["global"], ranks[0]["global"])
        np.testing.assert_allclose(rank["global"], start, rtol=0, atol=1e-12)
        np.testing.assert_allclose(rank["final"], final, rtol=0, atol=1e-12)


def global_of(exchange: Any) -> np.ndarray:
    return torch.cat([value.flatten() for value in exchange.global_parameters.values()]).numpy()


class Paced(Linear):
    """Records what a replay needs; ``each_step`` is called with the module and the loss."""

    def __init__(self, *pauses: float, each_step: Any = lambda module, loss: None) -> None:
        super().__init__()
        self.pauses, self.each_step = pauses, each_step

    def on_train_start(self) -> None:
        recorded(self).update(start=flat(self.layer), batches=[])

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        recorded(self)["batches"].append(batch[2].tolist())
        time.sleep(self.pauses[self.global_rank])
        self.each_step(self, loss := super().training_step(batch[:2], 0))
        return loss

    def on_train_end(self) -> None:
        exchange = self.trainer.strategy.exchange
        recorded(self).update(final=flat(self.layer), record=getattr(exchange, "record", None))
        if hasattr(exchange, "record"):
            recorded(self)["global"] = global_of(exchange)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), LR)


def train(folder: Path, module: Paced, strategy: Any, **options: Any) -> list[dict[str, Any]]:
    data = {"train": DataLoader(NUMBERED, BATCH), "val": DataLoader(regression(8), 4), "max_epochs": 2} | options
    return fit(folder, module, strategy, devices=len(module.pauses), **data)


def test_a_fit_at_unequal_speeds_equals_its_replay(tmp_path: Path) -> None:
    with steps_lasting(1, 2):
        ranks = train(tmp_path, Paced(0.01, 0.01), LocalSGDStrategy(**BALANCED), val_check_interval=0.5)
    check(ranks)
    assert sorted(row for rank in ranks for rows in rank["batches"] for row in rows) == sorted(2 * list(range(ROWS)))
    assert len(ranks[0]["batches"]) > len(ranks[1]["batches"])


class ThreeToOne(LightningDataModule):
    def train_dataloader(self) -> Any:
        return DataLoader(NUMBERED, (3, 1)[self.trainer.global_rank], shuffle=True)


@pytest.mark.long
def test_a_fit_with_unequal_batch_sizes_equals_its_replay(tmp_path: Path) -> None:
    ranks = train(tmp_path, Paced(0.003, 0.003), LocalSGDStrategy(**OPTIONS), train=ThreeToOne(), val=None)
    check(ranks)
    assert [list(map(len, rank["batches"])) for rank in ranks] == [[3] * 180, [1] * 180]


@pytest.fixture
def parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let rounds carry one or two of the four weights, as if the link were slow and its rate changed."""

    def parts_for(steps: Any, transfer: float, round_trip: float, elements: int) -> int:
        return (4 if round(1e7 * min(steps)) % 3 else 2) if elements else 1

    monkeypatch.setattr("lightning_gossip.rules.sync_interval.parts_for", parts_for)


@pytest.mark.long
@pytest.mark.usefixtures("parts")
@pytest.mark.parametrize(
    ("own", "options"),
    [({}, {"val_check_interval": 0.5, "enable_checkpointing": True}), ({"min_replicas": 1}, {"limit_val_batches": 0})],
    ids=["validations", "elastic"],
)
def test_parts_in_turn_equal_their_replay(tmp_path: Path, own: Any, options: Any) -> None:
    ranks = train(tmp_path, Paced(0.005, 0.01), LocalSGDStrategy(**BALANCED, **own), **options)
    check(ranks)
    assert {eighth for entry in ranks[0]["record"] for eighth in range(*entry.get("range", [0]))} == set(range(8))


@pytest.mark.long
@pytest.mark.usefixtures("parts")
def test_a_loop_resumes_with_a_part_in_flight(tmp_path: Path) -> None:
    def body(rank: int) -> Any:
        module = Linear()
        optimizer = torch.optim.SGD(module.parameters(), LR)
        with LocalSGD(module, period="auto") as replicas:
            exchange = replicas._run.exchange
            while not all(replicas.gather(any(isinstance(each.parameters, Cut) for each in exchange._in_flight))):
                with replicas.step():
                    optimizer.zero_grad()
                    module.training_step(NUMBERED[rank::2][:2], 0).backward()
                    optimizer.step()
                replicas.gather(None)  # a posted round is in flight after a barrier, until the end of the next step
            state, before = exchange.state_dict(), deepcopy(module)
            exchange.finish()
        with LocalSGD(resumed := deepcopy(before), period="auto") as replicas:
            resumed.load_state_dict(before.state_dict())
            replicas._run.exchange.load_state_dict(state)
            replicas._run.exchange.finish()
        return flat(before.layer), flat(module.layer), flat(resumed.layer)

    for before, continued, resumed in run_processes(tmp_path, 2, body):
        assert 1 <= (before != continued).sum() <= 2
        np.testing.assert_array_equal(resumed, continued)


class Watched(Paced):
    """Records the replica after each epoch, and whether a validation has set it aside."""

    def validation_step(self, *args: Any) -> Any:
        recorded(self).setdefault("copies", []).append(len(self.trainer.strategy.running.consensus.swap.copies()))

    def on_train_epoch_end(self) -> None:
        with self.trainer.strategy.running.consensus.swap.aside():
            recorded(self).setdefault("ends", []).append(flat(self.layer))


@pytest.mark.long
def test_a_validation_makes_a_round_after_which_all_replicas_are_the_saved_model(tmp_path: Path) -> None:
    saving = ModelCheckpoint(tmp_path, "saved", enable_version_counter=False)
    options = {"callbacks": [saving], "enable_checkpointing": True}
    ranks = train(tmp_path, Watched(0.003, 0.01), LocalSGDStrategy(**BALANCED, wire_dtype="int4"), **options)
    state = torch.load(tmp_path / "saved.ckpt")["state_dict"]
    for rank in ranks:
        np.testing.assert_array_equal(rank["ends"], ranks[0]["ends"])
        np.testing.assert_array_equal(rank["ends"][-1], rank["global"])
        np.testing.assert_array_equal(rank["ends"][-1], torch.cat([state["layer.weight"][0], state["layer.bias"]]))
        assert rank["record"][-1]["posted"] == rank["record"][-1]["applied"] == len(rank["batches"])
        assert set(rank["copies"]) == {0}


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "options", "rests"),
    [
        (partial(LocalSGDStrategy, load_balancing=True), {}, 2),
        (partial(LocalSGDStrategy, load_balancing=True), {"val_check_interval": 0.5}, 4),
        (LocalSGDStrategy, {"val_check_interval": 20}, 6),
        (LocalSGDStrategy, {"limit_val_batches": 0}, 0),
        (partial(LocalSGDStrategy, evaluate="replica"), {}, 0),
        (partial(DiLoCoStrategy, **OUTER), {}, 0),
    ],
    ids=["epochs", "parts", "fixed data shards", "no validation", "replicas are evaluated", "an outer step"],
)
def test_rounds_are_left_out_only_for_a_round_at_rest(tmp_path, monkeypatch, strategy, options, rests) -> None:
    monkeypatch.setattr("lightning_gossip.rules.sync_interval.seconds_before_rest", lambda transfer: 1e9)

    class Counted(Paced):
        def on_validation_start(self) -> None:
            recorded(self).setdefault("validations", []).append(len(recorded(self).get("batches", ())))

    ranks = train(tmp_path, Counted(0.005, 0.005), strategy(**OPTIONS), **options)
    for rank in ranks:
        between = [entry for entry in rank["record"] if entry["posted"] not in rank.get("validations", ())]
        # no transfer is measured before the first round, so that one is never left out
        assert len(between) <= 1 if rests else len(between) > 1
        assert not rests or len(rank["record"]) - len(between) == rests


@pytest.mark.cases("an outer step")
@pytest.mark.parametrize(
    "strategy",
    [partial(LocalSGDStrategy, evaluate="replica"), partial(DiLoCoStrategy, **OUTER)],
    ids=["replicas are evaluated", "an outer step"],
)
def test_other_validations_leave_the_replicas_apart(tmp_path: Path, strategy: Any) -> None:
    class Ends(Paced):
        on_train_epoch_end = Watched.on_train_epoch_end

    few = {"max_epochs": 1, "train": DataLoader(NUMBERED, ROWS // 8)}
    first, second = train(tmp_path, Ends(0.0, 0.0), strategy(**OPTIONS), **few)
    assert first["record"] == second["record"] == []
    assert not np.array_equal(first["ends"], second["ends"])


@pytest.mark.long
@pytest.mark.parametrize("elastic", [{}, {"min_replicas": 1}], ids=str)
def test_diloco_on_three_ranks_equals_its_replay(tmp_path: Path, elastic: dict[str, int]) -> None:
    check(train(tmp_path, Paced(0.02, 0.01, 0.04), DiLoCoStrategy(**BALANCED, **OUTER, **elastic)), 0.7, 0.5, 40)


@pytest.mark.long
@pytest.mark.parametrize(
    "each_step",
    [
        lambda module, loss: module.all_gather(loss),
        lambda module, loss: dist.all_reduce(torch.ones(1)),
    ],
    ids=["of Lightning", "of torch"],
)
@pytest.mark.parametrize("load_balancing", [True, False])
def test_rounds_take_place_with_a_collective_in_every_step(tmp_path: Path, each_step: Any, load_balancing: Any) -> None:
    ranks = train(
        tmp_path, Paced(0.0, 0.015, each_step=each_step), LocalSGDStrategy(**OPTIONS, load_balancing=load_balancing)
    )
    check(ranks)
    assert len(ranks[0]["batches"]) == len(ranks[1]["batches"])


@pytest.mark.long
def test_own_samplers_keep_their_shares(tmp_path: Path) -> None:
    ranks = train(tmp_path, Paced(0.005, 0.015), LocalSGDStrategy(**OPTIONS), use_distributed_sampler=False)
    check(ranks)
    assert ranks[0]["batches"] == ranks[1]["batches"]


@pytest.mark.long
def test_replicas_of_two_ranks_equal_their_replay(tmp_path: Path) -> None:
    ranks = train(tmp_path, Paced(0.01, 0.01, 0.02, 0.02), LocalSGDStrategy(**OPTIONS, replica_size=2))
    replicas = []
    for first, second in (ranks[:2], ranks[2:]):
        np.testing.assert_array_equal(first["final"], second["final"])
        batches = [one + other for one, other in zip(first["batches"], second["batches"], strict=True)]
        record = [entry | {"samples": [2 * n for n in entry["samples"]]} for entry in first["record"]]
        replicas.append(first | {"batches": batches, "record": record})
    check(replicas, rounds=1)


class Grows(Paced):
    """Adds a parameter in the second epoch that each rank initializes by itself, and that has no gradient."""

    def on_train_epoch_start(self) -> None:
        if self.current_epoch == 1:
            self.added = torch.nn.Parameter(torch.full((2,), 1.0 + self.global_rank, dtype=torch.float64))
            self.trainer.optimizers[0].add_param_group({"params": [self.added]})

    def on_train_epoch_end(self) -> None:
        recorded(self)["added"] = getattr(self, "added", torch.zeros(1)).tolist()


@pytest.mark.long
def test_an_added_parameter_becomes_equal(tmp_path: Path) -> None:
    ranks = train(tmp_path, Grows(0.015, 0.02), LocalSGDStrategy(**OPTIONS), max_epochs=3)
    np.testing.assert_array_equal(ranks[0]["global"], ranks[1]["global"])
    assert ranks[0]["added"] == pytest.approx(ranks[1]["added"], abs=1e-12)
    assert 1 < ranks[0]["added"][0] < 2


def loop(rank: int, scheme: Any, options: dict[str, Any]) -> dict[str, Any]:
    torch.manual_seed(rank)
    module = Linear()
    optimizer, loader = torch.optim.SGD(module.parameters(), LR), DataLoader(NUMBERED, BATCH, shuffle=True)
    with scheme(module, period="auto", **options) as replicas:
        seen: dict[str, Any] = {"start": flat(module.layer), "batches": [], "progress": []}
        for epoch in range(2):
            for x, y, rows in replicas.batches(loader, epoch):
                seen["batches"].append(rows.tolist())
                seen["progress"].append(replicas.progress)
                with replicas.step(samples=len(x)):
                    time.sleep(0.03 if rank else 0.01)
                    optimizer.zero_grad()
                    module.training_step((x, y), 0).backward()
                    optimizer.step()
            assert replicas.progress == epoch + 1
            replicas.state_dict()
        replicas.adopt_consensus()
        exchange = replicas._run.exchange
        return seen | {"final": flat(module.layer), "record": replicas.record, "global": global_of(exchange)}


@pytest.mark.parametrize("scheme", [LocalSGD, pytest.param(DiLoCo, marks=pytest.mark.long)])
def test_a_plain_loop_on_demand_equals_its_replay(tmp_path: Path, scheme: Any) -> None:
    ranks = run_processes(tmp_path, 2, lambda rank: loop(rank, scheme, OUTER if scheme is DiLoCo else {}))
    check(ranks, *((0.7, 0.5, 40) if scheme is DiLoCo else ()))
    in_order = sorted(pair for rank in ranks for pair in zip(rank["progress"], rank["batches"], strict=True))
    assert [progress for progress, _ in in_order] == pytest.approx([n / 120 for n in range(240)])
    first, second = ([row for _, rows in half for row in rows] for half in (in_order[:120], in_order[120:]))
    assert first != second
    assert sorted(first) == sorted(second) == list(range(ROWS))


def test_a_consensus_model_borrows_the_buffers_of_rounds(tmp_path: Path) -> None:
    def body(rank: int) -> tuple[bool, bool, int]:
        module = Linear()
        optimizer = torch.optim.SGD(module.parameters(), LR)
        with LocalSGD(module, period=1) as replicas:
            seen = []
            for _ in range(2):
                with replicas.step():
                    module.training_step(NUMBERED[rank::2][:2], 0).backward()
                    optimizer.step()
                seen.append(replicas._run.exchange._runner.buffers[0])
                with torch.inference_mode(), replicas.consensus():
                    lent = [reserve.is_lent for reserve in seen[-1]._reserves]
            return all(lent), seen[0] is seen[1], replicas.stats.exchanges

    assert run_processes(tmp_path, 2, body) == [(True, True, 2)] * 2


@pytest.mark.parametrize("strategy", [LocalSGDStrategy, DiLoCoStrategy])
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"period": "Auto"}, r"`period` must be an integer of at least 1 \(or 'auto'\), got 'Auto'"),
        ({"period": "auto", "delay": 3}, "`delay` must be 0 with `period='auto'`.*got 3"),
        ({"period": "auto", "fragments": 2}, "`fragments` must be 1 with `period='auto'`.*got 2"),
    ],
)
def test_bad_arguments_are_named(strategy: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        strategy(**options)


@pytest.mark.faults
@pytest.mark.long
@pytest.mark.usefixtures("parts")
def test_parts_continue_without_a_killed_rank_and_with_its_successor(tmp_path: Path) -> None:
    strategy = LocalSGDStrategy(**BALANCED, min_replicas=1, restarts=1)
    first, joined, last = train(tmp_path, UntilRejoined(0.01, 0.02, 0.03), strategy, max_epochs=50, limit_val_batches=0)
    for rank in (joined, last):
        np.testing.assert_array_equal(rank["global"], first["global"])
        np.testing.assert_array_equal(rank["final"], first["final"])
    assert any("rows" in entry for entry in joined["record"])


class UntilRejoined(Paced):
    """Ends the training some rounds after a rank has joined. Rank 1 is killed once, within a round."""

    def on_train_batch_end(self, *args: Any) -> None:
        strategy = self.trainer.strategy
        if self.global_rank == 1 and not strategy.coordinator.incarnation and strategy.exchange.record:
            if strategy.exchange._posted:
                os.kill(os.getpid(), signal.SIGKILL)
        elif strategy.coordinator.incarnation and len(strategy.exchange.record) >= 2:
            self.trainer.should_stop = True


@pytest.mark.long
@pytest.mark.faults
def test_rounds_continue_without_a_killed_rank_and_with_its_successor(tmp_path: Path) -> None:
    strategy = DiLoCoStrategy(**OPTIONS, outer_momentum=0.5, min_replicas=1, restarts=1)
    first, joined, last = train(tmp_path, UntilRejoined(0.01, 0.02, 0.03), strategy, max_epochs=50)
    for rank in (joined, last):
        np.testing.assert_array_equal(rank["global"], first["global"])
        np.testing.assert_array_equal(rank["final"], first["final"])
    rounds = [[(entry["step"], entry["ranks"]) for entry in rank["record"]] for rank in (first, joined, last)]
    assert rounds[0] == rounds[2]
    assert [pair for pair in rounds[0] if 1 in pair[1]][-len(rounds[1]) :] == rounds[1]
    assert len(rounds[1]) >= 2


@pytest.mark.faults
@pytest.mark.long
def test_a_rank_of_a_plain_loop_rejoins_and_takes_batches(tmp_path: Path) -> None:
    port = free_port()

    def live(rank: int, dies: bool) -> dict[str, Any]:
        module, store, epoch = Linear(), dist.TCPStore("127.0.0.1", port), 0
        optimizer, loader = torch.optim.SGD(module.parameters(), LR), DataLoader(NUMBERED, BATCH, shuffle=True)
        place = {"store": store, "rank": rank, "world_size": 2, "min_replicas": 1}
        with LocalSGD(module, period="auto", state=lambda: {"epoch": epoch}, **place) as replicas:
            epoch = (replicas.given or {"epoch": 0})["epoch"]
            for epoch in range(epoch, 100):  # noqa: B020
                for x, y, _ in replicas.batches(loader, epoch):
                    if dies and replicas.record:
                        os.kill(os.getpid(), signal.SIGKILL)
                    with replicas.step():
                        time.sleep(0.01)
                        optimizer.zero_grad()
                        module.training_step((x, y), 0).backward()
                        optimizer.step()
                if any(replicas.gather(bool(replicas.given and replicas.record))):
                    break
            replicas.adopt_consensus()
            return {"final": flat(module.layer), "global": global_of(replicas._run.exchange), "epoch": epoch}

    def become(number: int) -> None:
        if number == 2:
            store = listen("127.0.0.1", port, TIMEOUT)
            until(lambda: len(list(tmp_path.glob("*.pt"))) == 2 and store)
            return
        if number == 1:
            assert fork(lambda _: live(1, dies=True), 1) == [-signal.SIGKILL]
        torch.save(live(number, dies=False), tmp_path / f"{number}.pt")

    assert fork(become, 3) == [0, 0, 0]
    first, joined = (torch.load(tmp_path / f"{rank}.pt", weights_only=False) for rank in range(2))
    np.testing.assert_equal(first, joined)


@pytest.mark.long
def test_a_loop_resumes_with_a_fixed_period_from_unequal_steps(tmp_path: Path) -> None:
    def body(rank: int) -> Any:
        module = Linear()
        optimizer = torch.optim.SGD(module.parameters(), LR)

        def steps(replicas: Any, number: int) -> None:
            for _ in range(number):
                with replicas.step():
                    optimizer.zero_grad()
                    module.training_step(NUMBERED[rank::2][:2], 0).backward()
                    optimizer.step()

        with LocalSGD(module, period="auto") as replicas:
            list(replicas.batches(DataLoader(NUMBERED, 90), 0))
            steps(replicas, 9 if rank else 3)
            state = replicas.state_dict()
        with LocalSGD(module, period=4) as replicas:
            replicas.load_state_dict(state)
            steps(replicas, 8)
            return replicas.steps, replicas.stats.exchanges

    assert run_processes(tmp_path, 2, body) == [(17, 2)] * 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("limit", "batches"),
    [
        ({"max_epochs": 2}, 20),
        ({"max_steps": 30}, 10),
        ({"max_steps": 9, "accumulate_grad_batches": 3}, 6),
        ({"max_steps": 14, "accumulate_grad_batches": 3}, 20),
    ],
    ids=["epochs", "steps", "steps in windows", "a short last window"],
)
def test_rounds_of_equal_steps_know_how_near_the_end_is(tmp_path, limit, batches):
    class Counts(Linear):
        def training_step(self, batch, batch_idx):
            recorded(self).setdefault("left", []).append(self.trainer.strategy.exchange._timer.to_blocking_sync)
            return super().training_step(batch, batch_idx)

    strategy = LocalSGDStrategy(**OPTIONS, load_balancing=False)
    for rank in fit(tmp_path, Counts(), strategy, train=DataLoader(regression(40), 1), **limit):
        assert rank["left"] == [float("inf")] * 20 + list(reversed(range(batches)))


@pytest.mark.cases("epochs")
@pytest.mark.parametrize(
    ("limit", "epoch", "batches"),
    [({"max_epochs": 2}, 1, 40), ({"max_steps": 30}, 1, 20), ({"max_epochs": 1, "val_check_interval": 15}, 0, 40)],
    ids=["epochs", "steps", "after the last validation"],
)
def test_rounds_know_how_near_the_end_of_the_training_is(tmp_path, limit, epoch, batches):
    class Counts(Linear):
        def training_step(self, batch, batch_idx):
            left = self.trainer.strategy.exchange._timer.to_blocking_sync
            recorded(self).setdefault(self.current_epoch, []).append(left)
            return super().training_step(batch, batch_idx)

    val = DataLoader(regression(), 4) if "val_check_interval" in limit else None
    strategy = LocalSGDStrategy(**BALANCED)
    ranks = fit(tmp_path, Counts(), strategy, train=DataLoader(regression(40), 1), val=val, **limit)
    left = sorted(each for rank in ranks for each in rank[epoch])
    assert len(left) == batches
    if val is None:
        assert left == list(range(batches))
        assert {each for rank in ranks for each in rank[0]} == {float("inf")}
    else:
        assert left[-1] == 29
