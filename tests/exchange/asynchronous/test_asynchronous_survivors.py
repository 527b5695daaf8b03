"""Asynchronous gossip on threads that loses ranks at random: the remaining ranks continue."""

import threading
import time
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pytest
import torch
from helpers.asynchronous_replay import replay
from helpers.gossip_failures import SIZE, Killed, all_at_once, initial, update
from helpers.waiting import LIMIT, LOST_AFTER, SOON, TIMEOUT
from torch import nn
from torch.distributed import HashStore

from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.exchange.asynchronous import peers
from lightning_gossip.exchange.asynchronous.agreement import Phase, Side
from lightning_gossip.exchange.asynchronous.exchange import Applied, AsynchronousExchange
from lightning_gossip.rules.mixing import ElasticMixing, MixingRule, PullMixing, PushMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.link import Link

pytestmark = [pytest.mark.forks, pytest.mark.faults, pytest.mark.slow]

RULES: list[MixingRule] = [ElasticMixing(0.5), ElasticMixing(0.3), PullMixing(), PushMixing()]
SEEDS = 12
"""Number of random runs; ten times as many with ``make soak``."""


@dataclass
class Life:
    """The record of one rank."""

    records: list[Applied] = field(default_factory=list)
    steps: int = 0  # completed updates
    theta: np.ndarray | None = None
    updates: np.ndarray = field(default_factory=lambda: np.zeros(SIZE))
    longest: float = 0.0  # seconds of a step, without its pauses
    dead: bool = False
    error: BaseException | None = None


@dataclass
class Doom:
    """When a rank is killed: at the n-th message that it sends, or in a step."""

    message: int = 0
    step: int = 0


class Walk:
    """Ranks of one run, some of which are killed."""

    def __init__(self, size: int, dooms: dict[int, Doom], rule: MixingRule, steps: int, **options: Any) -> None:
        self.size, self.dooms, self.rule, self.steps = size, dooms, rule, steps
        self.options = options
        self.store, self.gone = HashStore(), set[str]()
        self.lives = [Life() for _ in range(size)]

    def go(self) -> list[Life]:
        all_at_once(self.size, self.live)
        return self.lives

    def over(self) -> bool:
        """Return whether all chosen ranks were killed and the others have completed enough exchanges."""
        living = [life for rank, life in enumerate(self.lives) if rank not in self.dooms]
        enough = all(len(life.records) >= self.options.get("exchanges", 0) for life in living)
        return enough and all(self.lives[rank].dead for rank in self.dooms)

    def live(self, rank: int) -> None:
        life, doom = self.lives[rank], self.dooms.get(rank, Doom())
        me = f"threads|{rank}|0"
        fault_tolerance = FaultTolerance(1, LOST_AFTER, me, lambda process: process in self.gone)
        step = 0
        coordinator = ElasticCoordinator(
            lambda: self.store, rank, self.size, TIMEOUT, fault_tolerance, clock=lambda: step
        )
        parameter = nn.Parameter(torch.tensor(initial(rank)))
        schedule = Schedule("uniform", period=self.options.get("period", 1), seed=self.options.get("seed", 0))
        exchange = AsynchronousExchange(
            rank, self.size, schedule, self.rule, lambda: {"theta": parameter}, coordinator, self.store
        )
        exchange.records = life.records
        arm(exchange, doom)
        rng = np.random.default_rng([self.options.get("seed", 0), rank])
        try:
            coordinator.begin(LIMIT)
            deadline = time.monotonic() + LIMIT
            while step < self.steps or (not self.over() and time.monotonic() < deadline):
                step += 1
                if step == doom.step or dead(exchange):
                    raise Killed
                start = time.monotonic()
                exchange.begin_step()
                paused = pause(rng)
                exchange.shut()
                with torch.no_grad():
                    moved = torch.tensor(update(parameter.numpy(), rank, step))
                    parameter.add_(moved)
                life.updates += moved.numpy()
                exchange.end_step()
                life.steps = step
                life.longest = max(life.longest, time.monotonic() - start - paused)
            exchange.finish()
            if dead(exchange):
                raise Killed
            coordinator.barrier("the end")
            life.theta = parameter.detach().numpy().copy()
        except Killed:
            life.dead = True
            coordinator._end_threads()
            self.gone.add(me)
            exchange.close()
            return
        except BaseException as error:  # noqa: BLE001 - given to the test
            life.error = error
            coordinator.leave(f"{type(error).__name__}: {error}")
        exchange.close()
        coordinator.close()


def pause(rng: np.random.Generator) -> float:
    seconds = rng.random() * 0.004 if rng.random() < 0.5 else 0.0
    time.sleep(seconds)
    return seconds


def arm(exchange: AsynchronousExchange, doom: Doom) -> None:
    """Stop the rank's messages from the n-th one on; earlier messages are still delivered."""
    mine: Any = exchange._partners
    mine.dead, mine.sent = False, 0
    run = mine._run

    def counting(link: Link, partner: int, job: Any) -> None:
        send, swap = link.send, link.swap

        def tick() -> None:
            mine.sent += 1
            if mine.dead or mine.sent == doom.message:
                mine.dead = True
                raise RuntimeError("killed")

        def sending(*args: Any) -> None:
            tick()
            send(*args)

        def swapping(*args: Any) -> None:
            tick()
            swap(*args)

        vars(link).update(send=sending, swap=swapping)
        run(link, partner, job)

    mine._run = counting


def dead(exchange: AsynchronousExchange) -> bool:
    return bool(exchange._partners and exchange._partners.dead)  # type: ignore[attr-defined]


def check(walk: Walk, lives: list[Life]) -> None:
    for rank, life in enumerate(lives):
        if life.error is not None:
            raise life.error
        if not life.dead:
            assert life.steps >= walk.steps
            assert life.longest < SOON, f"rank {rank} needed {life.longest:.2f} s for a step"
    start = {rank: initial(rank) for rank in range(walk.size)}
    records = {rank: life.records for rank, life in enumerate(lives)}
    steps = {rank: life.steps for rank, life in enumerate(lives)}
    replayed = replay(start, steps, records, update, walk.rule.weight)
    for rank, life in enumerate(lives):
        if life.theta is not None:
            np.testing.assert_allclose(life.theta, replayed[rank], rtol=0, atol=1e-12)
    if not isinstance(walk.rule, ElasticMixing):
        return
    sides = {(rank, r.own, *r.others[0]) for rank, life in enumerate(lives) for r in life.records}
    for rank, own, partner, theirs in sides:
        both = (partner, theirs, rank, own) in sides
        assert both or lives[partner].dead or lives[rank].dead, "only one of two living ranks applied the exchange"


@pytest.mark.cases("1-elastic", "3-push", "5-elastic")
@pytest.mark.parametrize("rule", RULES[1:], ids=["elastic", "pull", "push"])
@pytest.mark.parametrize("message", range(1, 9))
def test_a_death_at_each_message(rule: MixingRule, message: int) -> None:
    walk = Walk(3, {1: Doom(message=message)}, rule, steps=60, seed=message)
    lives = walk.go()
    check(walk, lives)
    assert lives[1].dead


def test_a_rank_killed_before_any_exchange_does_not_change_the_others_mean(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "ANSWER_TIMEOUT", 0.01)
    walk = Walk(4, {3: Doom(step=1)}, ElasticMixing(0.5), steps=120, exchanges=20)
    lives = walk.go()
    check(walk, lives)
    left = [rank for rank in range(4) if not lives[rank].dead]
    assert left == [0, 1, 2]
    mean = np.mean([theta for life in lives if (theta := life.theta) is not None], axis=0)
    alone = np.mean([initial(rank) + lives[rank].updates for rank in left], axis=0)
    np.testing.assert_allclose(mean, alone, rtol=0, atol=1e-12)
    assert all(len(lives[rank].records) >= 20 for rank in left), "ranks that sent it a request exchange with others"


def test_a_rank_stops_waiting_for_a_peer_that_is_declared_lost() -> None:
    """The peer's host disappears: no link breaks, and only the membership log reports the loss."""
    cut, store = threading.Event(), HashStore()
    fault_tolerance = FaultTolerance(1, LOST_AFTER)
    coordinators = [
        ElasticCoordinator(lambda: store, rank, 2, TIMEOUT, replace(fault_tolerance, process=f"host{rank}|1|0"))
        for rank in range(2)
    ]

    def body(rank: int) -> None:
        coordinator = coordinators[rank]
        parameter = nn.Parameter(torch.tensor(initial(rank)))
        exchange = AsynchronousExchange(
            rank, 2, Schedule("uniform"), ElasticMixing(0.5), lambda: {"theta": parameter}, coordinator, store
        )
        try:
            if rank == 1:
                silent: Any = exchange._partners
                silent._decide = lambda peer, number: cut.wait(LIMIT)  # it receives requests but does not reply
                coordinator.begin(LIMIT)
                cut.wait(LIMIT)
                return
            coordinator.begin(LIMIT)
            exchange.begin_step()
            assert exchange.in_flight
            exchange.end_step()
            coordinator.declare_lost(1, "cut off")
            exchange.begin_step()
            side: Side = exchange._partners._side
            assert side.phase is Phase.IDLE
            exchange.end_step()
            exchange.finish()
        finally:
            cut.set()
            exchange.close()
            coordinator.close()

    all_at_once(2, body)


def walks(count: int) -> list[Any]:
    return [pytest.param(seed, marks=[pytest.mark.soak] if seed >= SEEDS else []) for seed in range(count)]


@pytest.mark.cases("11", "5", "8")
@pytest.mark.parametrize("seed", walks(20 * SEEDS))
def test_ranks_that_are_killed_at_random(seed: int) -> None:
    rng = np.random.default_rng(seed)
    size = int(rng.integers(2, 6))
    dying = rng.permutation(size)[: int(rng.integers(1, size))]
    dooms = {
        int(rank): Doom(message=int(rng.integers(1, 60))) if rng.random() < 0.7 else Doom(step=int(rng.integers(1, 40)))
        for rank in dying
    }
    walk = Walk(size, dooms, RULES[int(rng.integers(4))], steps=50, seed=seed, period=int(rng.integers(1, 4)))
    check(walk, walk.go())
