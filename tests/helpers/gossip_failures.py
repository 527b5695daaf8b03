"""Ranks as threads, some of which stop and leave behind exactly what a killed process leaves behind."""

import itertools
import json
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.distributed import HashStore, PrefixStore

from helpers.waiting import LIMIT, LOST_AFTER, SOON, TIMEOUT
from lightning_gossip.coordination.barrier import Barrier
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.coordination.elastic.retry import collective_with_retry
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.rules.mixing import MixingRule
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.gloo_store import RendezvousStore
from lightning_gossip.transport.interface import Posted, Transferred
from lightning_gossip.transport.link import Link, ProcessGroupGloo, give_up, gloo_device
from lightning_gossip.transport.link_pool import Links
from lightning_gossip.transport.pairwise.link_transport import LinkTransport, end_of_rank

SIZE = 6
CONNECT = timedelta(seconds=0.3)

IN_A_STEP = ("before posting", "posted", "before applying")
AT_A_BARRIER = (
    "before its message",
    "after its message",
    "before the collective",
    "within the collective",
    "after the collective",
)


class Killed(BaseException):
    """Raised in a thread in place of SIGKILL."""


def initial(rank: int) -> np.ndarray:
    return np.random.default_rng(rank).normal(size=SIZE)


def update(theta: np.ndarray, rank: int, step: int) -> np.ndarray:
    """Return the update of a rank's optimizer: SGD on a noisy quadratic that differs between ranks."""
    return -0.1 * (theta - rank + np.random.default_rng([rank, step]).normal(size=SIZE))


@dataclass
class Life:
    """The record of one rank."""

    mixed: dict[int, tuple[int, ...]] = field(default_factory=dict)  # step posted → ranks whose snapshots it applied
    drawn: dict[int, tuple[int, ...]] = field(default_factory=dict)  # step → members
    steps: int = 0  # completed
    died_at: int = 0  # step; 0 if it was not killed
    longest: float = 0.0  # seconds of a step or barrier
    theta: np.ndarray | None = None
    sums: dict[int, float] = field(default_factory=dict)  # sums of the members' numbers, by collective
    error: BaseException | None = None


class Recording(LinkTransport):
    """Record the result of every wait."""

    received: dict[int, tuple[int, ...]]

    def post(self, header: Any, *args: Any, **kwargs: Any) -> Posted:
        posted = super().post(header, *args, **kwargs)
        wait = posted.wait

        def recording() -> Transferred:
            done = wait()
            self.received[header.step] = tuple(sorted(done.received))
            return done

        posted.wait = recording  # type: ignore[method-assign]
        return posted


def control_of(mortal: Any, incarnation: int) -> ElasticCoordinator:
    """Return the coordinator of a rank that runs as a thread, for this incarnation of the rank."""
    run, timeout = mortal.run, TIMEOUT
    return ElasticCoordinator(
        lambda: run.store,
        mortal.rank,
        run.world_size,
        timeout,
        mortal.fault_tolerance,
        incarnation,
        clock=lambda: mortal.step,
    )


class Mortal:
    """A rank that can be killed at any point.

    Attributes:
        doom: step and point at which it is killed.
    """

    def __init__(self, run: Run, rank: int) -> None:
        self.run, self.rank = run, rank
        self.life = Life()
        self.step = 0
        self.doom = run.dooms.get(rank, (0, ""))
        self.process = f"threads|{rank}|{run.number()}"
        self.fault_tolerance = FaultTolerance(run.min_replicas, run.lost_after, self.process, self.run.is_gone)
        self.start_as(0)

    def start_as(self, incarnation: int) -> None:
        """Connect to the run as this incarnation of the rank."""
        run, rank = self.run, self.rank
        self.coordinator = control_of(self, incarnation)
        self.links = Links(run.store, end_of_rank(rank, incarnation), TIMEOUT)
        self.transport = Recording(self.links, self.coordinator, run.shared_memory)
        self.transport.received = {}

    def dies(self, point: str) -> bool:
        return self.doom == (self.step, point)

    def at(self, point: str) -> None:
        if self.dies(point):
            raise Killed

    def die(self) -> None:
        """Leave what the kernel leaves after SIGKILL: closed connections, unowned memory, no heartbeat, no message."""
        self.life.died_at = self.step
        if not self.run.delay:
            self.life.mixed.pop(self.step, None)
        self.coordinator._end_threads()
        if self.transport._local_buffer is not None:
            self.transport._local_buffer.close()
        self.run.gone.add(self.process)
        self.links.close()

    def live(self) -> None:
        parameter = nn.Parameter(torch.tensor(initial(self.rank)))
        exchange = self.exchange_of(parameter)
        self.coordinator.begin(LIMIT)
        self.train(exchange, parameter)

    def exchange_of(self, parameter: nn.Parameter) -> PairwiseExchange:
        exchange = PairwiseExchange(
            self.rank,
            self.run.world_size,
            self.run.schedule(),
            self.run.rule,
            lambda: {"theta": parameter},
            self.transport,
            delay=self.run.delay,
            members=self._members_at,
        )
        self._arm(exchange)
        return exchange

    def train(self, exchange: PairwiseExchange, parameter: nn.Parameter) -> None:
        """Make the remaining steps, and enter a barrier at the end."""
        run = self.run
        for step in range(self.step + 1, run.steps + 1):
            start = time.monotonic()
            self.step = step
            self.at("before posting")
            exchange.begin_step()
            self.at("posted")
            with torch.no_grad():
                parameter.add_(torch.tensor(update(parameter.numpy(), self.rank, step)))
            exchange.end_step()
            self.life.steps = step
            if step in run.barriers:
                self._enter_barrier(exchange, step)
            self.after_step(exchange, parameter)
            self.life.longest = max(self.life.longest, time.monotonic() - start)
        self.coordinator.barrier("the end")
        exchange.finish()
        self.life.theta = parameter.detach().numpy().copy()

    def after_step(self, exchange: PairwiseExchange, parameter: nn.Parameter) -> None:
        """Hook for actions between two steps."""

    def _members_at(self, step: int) -> tuple[int, ...]:
        members = self.coordinator.members_at(step)
        if self.rank in members:
            self.life.drawn[step] = members
        return members

    def _arm(self, exchange: PairwiseExchange) -> None:
        mix, announce, skips = exchange._mix, self.coordinator._announce, self.coordinator.continues_without

        def mixing(in_flight: Any, *received: Any) -> bool:
            self.at("before applying")
            self.life.mixed[in_flight.step] = in_flight.received_from
            return mix(in_flight, *received)

        def announcing(*args: Any) -> None:
            announce(*args)
            self.at("after its message")

        def continuing(partner: int, incarnation: int) -> bool:
            if self.dies("after its header") or self.dies("in mid-payload"):
                raise Killed
            return skips(partner, incarnation)

        vars(exchange)["_mix"] = mixing
        vars(self.coordinator).update({"_announce": announcing, "continues_without": continuing})

    def _enter_barrier(self, exchange: PairwiseExchange, step: int) -> None:
        """Enter a barrier and sum the members' numbers in a new group, until all remaining ranks have the sum."""
        self.at("before its message")
        exchange.pause()

        def enter_barrier() -> Barrier:
            barrier = self.coordinator.barrier(f"step {step}")
            if barrier.skipped:
                exchange.reset_links(barrier.number)
            return barrier

        def add(barrier: Barrier) -> float:
            self.at("before the collective")

            def pause(seconds: float) -> None:
                if self.coordinator.has_lost(barrier):
                    raise RuntimeError("a member was lost")
                time.sleep(seconds)

            fresh = RendezvousStore(self.run.store, pause, "a member did not connect", TIMEOUT)
            store = PrefixStore(f"group/{barrier.number}", fresh)
            index = barrier.members.index(self.rank)
            options = ProcessGroupGloo._Options()
            options._devices = [self.run.device]
            options._timeout = CONNECT
            options._threads = 1
            group = ProcessGroupGloo(store, index, len(barrier.members), options)
            number = torch.tensor([float(2**self.rank)])
            self.at("joining the group")
            try:
                group.barrier().wait(TIMEOUT)
                self.at("within the collective")
                group.allreduce([number]).wait(TIMEOUT)
            except RuntimeError:
                give_up(group, index, len(barrier.members))  # non-neighbours of the killed rank wait
                raise
            self.at("after the collective")
            return float(number)

        self.life.sums[step] = collective_with_retry(self.coordinator, enter_barrier, add)


@dataclass
class Run:
    """Ranks of one run, as threads.

    Attributes:
        dooms: by rank, the step and the point at which it is killed.
        barriers: steps after which all ranks enter a barrier.
    """

    world_size: int
    dooms: Mapping[int, tuple[int, str]]
    rule: MixingRule
    schedule: Callable[[], Schedule]
    steps: int = 20
    delay: int = 0
    shared_memory: bool = True
    barriers: tuple[int, ...] = ()
    min_replicas: int = 1
    lost_after: timedelta = LOST_AFTER

    def __post_init__(self) -> None:
        self.store, self.gone, self.device = HashStore(), set[str](), gloo_device()
        self._processes = itertools.count()

    def number(self) -> int:
        """Return the number of a new process."""
        return next(self._processes)

    def is_gone(self, process: str) -> bool:
        return process in self.gone

    def go(self) -> list[Life]:
        """Run all ranks; return their records."""
        lives: list[Life] = [Life()] * self.world_size

        def run(rank: int) -> None:
            me = Mortal(self, rank)
            lives[rank] = me.life
            try:
                me.live()
            except Killed:
                me.die()
                return
            except BaseException as error:  # noqa: BLE001 - given to the test
                me.life.error = error
                me.coordinator.leave(f"{type(error).__name__}: {error}")
            me.transport.close()
            me.coordinator.close()

        all_at_once(self.world_size, run)
        return lives


def all_at_once(count: int, run: Callable[[int], None]) -> None:
    """Call ``run`` for each rank in its own thread, wait for all, and raise the first error."""
    errors: list[BaseException] = []

    def call(rank: int) -> None:
        try:
            run(rank)
        except BaseException as error:  # noqa: BLE001 - given to the test
            errors.append(error)

    threads = [threading.Thread(target=call, args=(rank,), daemon=True) for rank in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=LIMIT)
        assert not thread.is_alive(), "a rank hangs"
    if errors:
        raise errors[0]


def break_link(monkeypatch: Any, mortals: Mapping[int, tuple[int, str]]) -> None:
    """Break links of the killed rank after the header of that step, before the payload."""
    swap = Link.swap

    def breaking(link: Link, outgoing: Any, incoming: Any, *pipeline) -> None:
        doom = mortals.get(int(link.own.removeprefix("rank")), (0, ""))
        if doom[1] == "after its header" and link.last_step == doom[0]:  # type: ignore[attr-defined]
            raise RuntimeError("killed")
        swap(link, outgoing, incoming, *pipeline)

    send = Link.send

    def sending(link: Link, header: Any, *payloads: Any) -> None:
        link.last_step = header.step  # type: ignore[attr-defined]
        send(link, header, *payloads)

    monkeypatch.setattr(Link, "send", sending)
    monkeypatch.setattr(Link, "swap", breaking)


def check(run: Run, lives: list[Life]) -> None:
    """Check the ranks' records against the protocol, and the survivors against a replay."""
    survivors = [rank for rank, life in enumerate(lives) if not life.died_at]
    for rank in survivors:
        life = lives[rank]
        if life.error is not None:
            raise life.error
        assert life.steps == run.steps, f"rank {rank} skipped a step"
        assert life.longest < SOON, f"rank {rank} was blocked for {life.longest:.2f} s"
    for step in range(1, run.steps + 1):
        drawn = {life.drawn[step] for life in lives if step in life.drawn}
        assert len(drawn) <= 1, f"ranks drew peers of step {step} from different members: {drawn}"
        for i, life in enumerate(lives):
            for k in life.mixed.get(step, ()):
                partner = lives[k]
                if not partner.died_at and not life.died_at and type(run.rule).__name__ == "ElasticMixing":
                    assert i in partner.mixed.get(step, ()), (
                        f"rank {k} did not apply the exchange of step {step} that rank {i} applied"
                    )
    for step in run.barriers:
        sums = {life.sums[step] for rank, life in enumerate(lives) if step in life.sums}
        assert len(sums) == 1, f"the collective of step {step} gave {sums}"
        [total] = sums
        took_part = {rank for rank in range(run.world_size) if int(total) >> rank & 1}
        assert took_part >= {rank for rank, life in enumerate(lives) if not life.died_at}
        assert not {rank for rank, life in enumerate(lives) if 0 < life.died_at < step} & took_part
    entries = [run.store.get(f"change/{n}") for n in range(1, 100) if run.store.check([f"change/{n}"])]
    declared = [json.loads(entry)["rank"] for entry in entries]
    assert len(declared) == len(set(declared)), "a loss was declared twice"
    replayed = replay(run, lives)
    for rank in survivors:
        theta = lives[rank].theta
        assert theta is not None
        np.testing.assert_allclose(theta, replayed[rank], rtol=0, atol=1e-12)


def replay(run: Run, lives: list[Life]) -> dict[int, np.ndarray]:
    """Replay the mixing rule for all ranks in one loop, from the recorded exchanges."""
    theta = {rank: initial(rank) for rank in range(run.world_size)}
    due: dict[int, dict[int, np.ndarray]] = {}
    for step in range(1, run.steps + 1):
        snapshots = {rank: value.copy() for rank, value in theta.items()}
        for rank, life in enumerate(lives):
            partners = life.mixed.get(step, ())
            if partners:
                moves = sum(snapshots[rank] - snapshots[k] for k in partners)
                due.setdefault(step + run.delay, {})[rank] = run.rule.weight(len(partners)) * moves
        for rank in list(theta):
            if 0 < lives[rank].died_at <= step and lives[rank].steps < step:
                continue  # its last snapshot belongs to the step in which it was killed
            theta[rank] = theta[rank] + update(theta[rank], rank, step) - due.get(step, {}).pop(rank, 0.0)
    for step in sorted(s for s in due if s > run.steps):
        for rank, moves in due[step].items():
            theta[rank] = theta[rank] - moves
    return theta
