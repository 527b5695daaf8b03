"""Compare asynchronous gossip with a replay of the recorded exchanges, and check the invariants of the mean."""

import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from helpers.asynchronous_replay import replay
from helpers.quantization_replay import around, to_blocks
from helpers.threaded_ranks import Rank, run_ranks
from helpers.waiting import LIMIT, until
from torch import nn

from lightning_gossip.exchange.asynchronous import peers as peers_module
from lightning_gossip.exchange.asynchronous.agreement import Message
from lightning_gossip.exchange.asynchronous.exchange import Applied, AsynchronousStats
from lightning_gossip.rules.mixing import ElasticMixing, MixingRule, PullMixing, PushMixing
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.header import Header

STEPS, RANKS, SIZE = 300, 5, 6

RULES: dict[str, MixingRule] = {"elastic": ElasticMixing(0.5), "pull": PullMixing(), "push": PushMixing()}
OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.1),
    "momentum": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9),
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.05, weight_decay=0.1),
}


def initial(rank: int) -> np.ndarray:
    return np.random.default_rng(rank).normal(size=SIZE)


def gradient(theta: np.ndarray, rank: int, step: int) -> np.ndarray:
    return theta - rank + np.random.default_rng([rank, step]).normal(size=SIZE)


class Updates:
    """An independent numpy implementation of the optimizers' updates, from their papers."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.m: dict[int, np.ndarray] = {}
        self.v: dict[int, np.ndarray] = {}

    def __call__(self, theta: np.ndarray, rank: int, step: int) -> np.ndarray:
        g = gradient(theta, rank, step)
        if self.name == "sgd":
            return -0.1 * g
        if self.name == "momentum":
            self.m[rank] = g if step == 1 else 0.9 * self.m[rank] + g
            return -0.05 * self.m[rank]
        self.m[rank] = 0.9 * self.m.get(rank, np.zeros(SIZE)) + 0.1 * g
        self.v[rank] = 0.999 * self.v.get(rank, np.zeros(SIZE)) + 0.001 * g**2
        scaled = self.m[rank] / (1 - 0.9**step) / (np.sqrt(self.v[rank] / (1 - 0.999**step)) + 1e-8)
        return -0.05 * scaled - 0.05 * 0.1 * theta


@dataclass
class Run:
    """The record of one rank."""

    theta: np.ndarray
    records: list[Applied]
    updates: np.ndarray  # the sum of its optimizer's updates
    stats: AsynchronousStats


def let_links_catch_up(exchange: Any, step: int, everybody: threading.Barrier) -> None:
    """Wait in every fifth step for the other ranks and for messages; else a slow host would make few exchanges."""
    if step % 5 == 0:
        everybody.wait(LIMIT)
        until(lambda: exchange._partners._side.is_settled)


def train(
    optimizer: str, rule: MixingRule, ranks: int = RANKS, steps: int = STEPS, pause: float = 0.002, **kwargs: Any
) -> list[Run]:
    """Train ranks as threads, with random pauses before, within and after a step, and a barrier at the end."""
    peers = kwargs.pop("peers", "uniform")
    period, probability = kwargs.pop("period", 1), kwargs.pop("probability", 1.0)
    everybody = threading.Barrier(ranks)

    def body(rank: Rank) -> Run:
        rng = np.random.default_rng([7, rank.rank])

        def sleep() -> None:
            if rng.random() < 0.3:
                time.sleep(rng.random() * pause)

        parameter = nn.Parameter(torch.tensor(initial(rank.rank)))
        optim = OPTIMIZERS[optimizer]([parameter])
        schedule = Schedule(peers, probability=probability, period=period, seed=3)
        exchange = rank.asynchronous(schedule, rule, {"theta": parameter}, **kwargs)
        exchange.records = []
        updates = np.zeros(SIZE)
        for t in range(1, steps + 1):
            exchange.begin_step()
            let_links_catch_up(exchange, t, everybody)
            sleep()
            parameter.grad = torch.tensor(gradient(parameter.detach().numpy(), rank.rank, t))
            sleep()
            exchange.shut()
            before = parameter.detach().numpy().copy()
            optim.step()
            updates += parameter.detach().numpy() - before
            exchange.end_step()
            sleep()
        exchange.pause()
        rank.coordinator.barrier("the end")
        theta = parameter.detach().numpy().copy()
        exchange.close()
        return Run(theta, exchange.records, updates, exchange.stats)

    return run_ranks(ranks, body)


def replayed(optimizer: str, rule: MixingRule, runs: list[Run], steps: int = STEPS, **kwargs: Any) -> np.ndarray:
    start = {rank: initial(rank) for rank in range(len(runs))}
    records = {rank: run.records for rank, run in enumerate(runs)}
    theta = replay(start, dict.fromkeys(start, steps), records, Updates(optimizer), rule.weight, **kwargs)
    return np.stack([theta[rank] for rank in start])


def check_pairs(runs: list[Run]) -> int:
    """Check that both peers of each exchange applied the same pair of snapshots; return the number of pairs."""
    sides = {(rank, r.own, k, s) for rank, run in enumerate(runs) for r in run.records for k, s in r.others}
    assert all((k, s, rank, own) in sides for rank, own, k, s in sides)
    assert len(sides) == sum(len(run.records) for run in runs), "a snapshot served twice"
    return len(sides) // 2


@pytest.mark.slow
@pytest.mark.cases("elastic-sgd")
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("rule", RULES)
def test_replicas_equal_the_replay_of_their_records(rule: str, optimizer: str) -> None:
    runs = train(optimizer, RULES[rule])
    expected = replayed(optimizer, RULES[rule], runs)
    np.testing.assert_allclose(np.stack([run.theta for run in runs]), expected, rtol=0, atol=1e-12)
    assert sum(len(run.records) for run in runs) > STEPS / 4, [len(run.records) for run in runs]
    if rule == "elastic":
        check_pairs(runs)
        mean = np.mean([run.theta for run in runs], axis=0)
        alone = np.mean([initial(rank) + run.updates for rank, run in enumerate(runs)], axis=0)
        np.testing.assert_allclose(mean, alone, rtol=0, atol=1e-12)


@pytest.mark.parametrize("peers", ["matching", "weighted", "ring"])
def test_the_mean_is_preserved_for_every_choice_of_peers(peers: str) -> None:
    runs = train("sgd", ElasticMixing(0.5), steps=100, peers=peers, period=2, probability=0.8)
    assert check_pairs(runs)
    mean = np.mean([run.theta for run in runs], axis=0)
    alone = np.mean([initial(rank) + run.updates for rank, run in enumerate(runs)], axis=0)
    np.testing.assert_allclose(mean, alone, rtol=0, atol=1e-12)


def test_two_ranks_that_always_request_each_other_exchange_often() -> None:
    runs = train("sgd", ElasticMixing(0.5), ranks=2)
    expected = replayed("sgd", ElasticMixing(0.5), runs)
    np.testing.assert_allclose(np.stack([run.theta for run in runs]), expected, rtol=0, atol=1e-12)
    assert check_pairs(runs) > STEPS / 20


def test_a_late_answer_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rank 1 does not reply for a while, as if stopped: the others exchange with each other until it returns."""
    monkeypatch.setattr(peers_module, "ANSWER_TIMEOUT", 0.2)
    exchanged_without, exchanged_again = set(), set()  # ranks; they end each phase, so a slow host only takes longer
    steps = dict.fromkeys(range(3), 0)

    def body(rank: Rank) -> tuple[Run, list[int]]:
        parameter = nn.Parameter(torch.tensor(initial(rank.rank)))
        schedule = Schedule("uniform", period=1 if rank.rank != 1 else 10**6, seed=3)  # rank 1 only answers requests
        exchange = rank.asynchronous(schedule, ElasticMixing(0.5), {"theta": parameter})
        exchange.records = []
        mine: Any = exchange._partners
        sent: list[int] = []
        send, decide = mine._send_message, mine._decide

        def recording(link: Any, message: Message, *number: int) -> None:
            sent.append(int(message))
            send(link, message, *number)

        vars(mine)["_send_message"] = recording
        if rank.rank == 1:

            def late(*args: Any) -> Any:
                until(lambda: exchanged_without == {0, 2})
                return decide(*args)

            vars(mine)["_decide"] = late

        def step() -> None:
            steps[rank.rank] += 1
            exchange.begin_step()
            time.sleep(0.004)
            exchange.shut()
            with torch.no_grad():
                parameter.sub_(0.1 * torch.tensor(gradient(parameter.numpy(), rank.rank, steps[rank.rank])))
            exchange.end_step()

        def train_until(condition: Callable[[], bool]) -> None:
            until(lambda: step() or condition(), look=0)

        if rank.rank != 1:
            train_until(lambda: 1 in mine._silent)
            before = len(exchange.records)
            train_until(lambda: len(exchange.records) > before)
            exchanged_without.add(rank.rank)
            train_until(lambda: any(record.others[0][0] == 1 for record in exchange.records))
            exchanged_again.add(rank.rank)
        train_until(lambda: exchanged_again == {0, 2})
        exchange.finish()
        rank.coordinator.barrier("the end")
        theta = parameter.detach().numpy().copy()
        exchange.close()
        return Run(theta, exchange.records, np.zeros(SIZE), exchange.stats), sent

    runs, sent = zip(*run_ranks(3, body), strict=True)
    check_pairs(list(runs))
    start = {rank: initial(rank) for rank in range(3)}
    records = {rank: run.records for rank, run in enumerate(runs)}
    theta = replay(start, steps, records, Updates("sgd"), lambda count: 0.5)
    np.testing.assert_allclose(
        np.stack([run.theta for run in runs]), np.stack(list(theta.values())), rtol=0, atol=1e-12
    )
    assert Message.CANCELLED in sent[0] or Message.CANCELLED in sent[2]  # the second request may find it busy


def test_a_single_rank_exchanges_nothing() -> None:
    [run] = train("sgd", ElasticMixing(0.5), ranks=1, steps=10)
    assert (run.records, run.stats.busy) == ([], None)


def bfloat16(x: np.ndarray) -> np.ndarray:
    return torch.tensor(x).to(torch.bfloat16).to(torch.float64).numpy()


@pytest.mark.slow
@pytest.mark.cases("elastic-4 bits")
@pytest.mark.parametrize(
    ("wire_dtype", "rounding"),
    [(torch.bfloat16, bfloat16), (torch.int8, to_blocks(8)), (torch.int4, around(initial(0)))],
    ids=["16 bits", "8 bits", "4 bits"],
)
@pytest.mark.parametrize("rule", RULES)
def test_a_narrow_wire_equals_its_replay(
    rule: str, wire_dtype: torch.dtype, rounding: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    if wire_dtype is torch.int4:  # replicas start together
        start = initial(0)
        monkeypatch.setattr(sys.modules[__name__], "initial", lambda rank: start)
    runs = train("momentum", RULES[rule], steps=100, wire_dtype=wire_dtype)
    expected = replayed("momentum", RULES[rule], runs, 100, rounding=rounding)
    np.testing.assert_allclose(np.stack([run.theta for run in runs]), expected, rtol=0, atol=1e-12)


def test_other_ranks_do_not_wait_for_a_slow_rank() -> None:
    """Rank 0 stands in its step until each of the other ranks has made ten exchanges."""
    exchanges, deadline = [0] * 4, time.monotonic() + LIMIT

    def is_over() -> bool:
        return min(exchanges[1:]) >= 10 or time.monotonic() > deadline

    def body(rank: Rank) -> None:
        parameter = nn.Parameter(torch.zeros(1000))
        exchange = rank.asynchronous(Schedule("uniform", seed=1), ElasticMixing(0.5), {"theta": parameter})
        while not is_over():
            exchange.begin_step()
            time.sleep(0.01)
            if rank.rank == 0:
                until(is_over)
            exchange.end_step()
            exchanges[rank.rank] = exchange.stats.exchanges * (time.monotonic() < deadline)
        exchange.finish()
        rank.coordinator.barrier("the end")
        exchange.close()

    run_ranks(4, body)
    assert min(exchanges[1:]) >= 10


class Outer:
    """Replay asynchronous outer steps in numpy: proposals in a rank's own rounds, and the changes made by mixing."""

    lr, momentum = 0.7, 0.9

    def __init__(self, theta: np.ndarray) -> None:
        self.theta, self.start, self.v = theta.copy(), theta.copy(), np.zeros(SIZE)

    def propose(self) -> np.ndarray:
        movement = self.theta - self.start
        self.v = self.momentum * self.v + movement
        return self.start + self.lr * (movement + self.momentum * self.v)

    def absorb(self, move: np.ndarray) -> None:
        self.theta, self.start = self.theta + move, self.start + move
        self.v = self.v + (1 - self.momentum) * move / self.lr


def test_asynchronous_outer_steps_and_mixing_equal_their_replay() -> None:
    """Each replica equals a replay of its own outer steps and of the changes made by mixing, which sum to zero."""
    steps, period, everybody = 240, 5, threading.Barrier(4)
    moves: dict[int, list[tuple[int, np.ndarray]]] = {rank: [] for rank in range(4)}

    def body(rank: Rank) -> np.ndarray:
        rng = np.random.default_rng(rank.rank)
        parameter = nn.Parameter(torch.tensor(initial(rank.rank)))
        outer = OuterStep(Outer.lr, Outer.momentum)
        schedule = Schedule("uniform", period=period, seed=3)
        exchange = rank.asynchronous(schedule, ElasticMixing(0.5), {"theta": parameter}, outer=outer)
        mix = exchange._mix_agreed

        def mixing(agreed: Any) -> None:
            own, theirs = (
                x.view(torch.float64)[:SIZE].numpy().copy() for x in (agreed.own.payload, agreed.received[0].payload)
            )
            moves[rank.rank].append((exchange.step, -0.5 * (own - theirs)))
            mix(agreed)

        vars(exchange)["_mix_agreed"] = mixing
        for t in range(1, steps + 1):
            exchange.begin_step()
            if t > steps / 2:  # before that, exchanges also end in other steps than those of rounds
                let_links_catch_up(exchange, t, everybody)
            time.sleep(rng.random() * 0.002)
            exchange.shut()
            with torch.no_grad():
                parameter.sub_(0.1 * torch.tensor(gradient(parameter.numpy(), rank.rank, t)))
            exchange.end_step()
        exchange.finish()
        rank.coordinator.barrier("the end")
        exchange.close()
        return parameter.detach().numpy().copy()

    thetas = run_ranks(4, body)
    total = sum(move for rank in moves.values() for _, move in rank)
    np.testing.assert_allclose(total, np.zeros(SIZE), rtol=0, atol=1e-12)
    for rank, theta in enumerate(thetas):
        assert len(moves[rank]) > 5
        replica = Outer(initial(rank))
        for t in range(1, steps + 1):
            before = replica.theta.copy()
            y = replica.propose() if t % period == 0 else None
            replica.theta = replica.theta - 0.1 * gradient(before, rank, t)
            if y is not None:
                replica.theta, replica.start = replica.theta + (y - before), y
            for _, move in (move for move in moves[rank] if move[0] == t):
                replica.absorb(move)
        np.testing.assert_allclose(theta, replica.theta, rtol=0, atol=1e-11)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("peers", ["matching", "weighted"])
def test_a_rank_that_trains_alone_does_not_listen(monkeypatch: pytest.MonkeyPatch, peers: str) -> None:
    monkeypatch.setattr(peers_module, "Listener", lambda *_: pytest.fail("a listener opens a port"))

    def body(rank: Rank) -> tuple[list[float], AsynchronousStats]:
        parameter = nn.Parameter(torch.ones(2))
        exchange = rank.asynchronous(Schedule(peers), ElasticMixing(0.5), {"theta": parameter})
        for _ in range(2):
            exchange.begin_step()
            exchange.end_step()
        exchange.finish()
        exchange.close()
        return parameter.tolist(), exchange.stats

    [(values, stats)] = run_ranks(1, body)
    assert values == [1, 1]
    assert stats.rounds == stats.exchanges == stats.bytes_sent == 0


@pytest.mark.parametrize("is_away", [False, True])
@pytest.mark.parametrize("rule", RULES)
def test_an_answer_to_a_peer_that_has_closed_its_link_is_not_awaited(rule, is_away):
    """gloo would not end that wait before its timeout."""
    link = Mock()
    link.receive_header.side_effect = [Header(Message.REQUEST, 1, 0, number=1), RuntimeError("closed by peer")]

    def body(rank):
        exchange = rank.asynchronous(Schedule("uniform"), RULES[rule], {"theta": nn.Parameter(torch.ones(2))})
        exchange.begin_step()
        exchange.end_step()
        peers = exchange._partners
        (peers.leave if is_away else peers.resume)()
        with pytest.raises(RuntimeError, match="closed by peer"):
            peers._serve(1, link)
        exchange.close()

    run_ranks(1, body)
    assert link.send.call_args.args[0].kind == (Message.BUSY if is_away else Message.ANSWER)
    assert [call[0] for call in link.method_calls[-2:]] == ["send", "receive_header"]
