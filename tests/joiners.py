"""Ranks as threads, some of which are killed and rejoin. Both donors and joining ranks can be killed at any point.

A replay checks the surviving and rejoined ranks against the mixing rule, starting at the donor's snapshot.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from types import ModuleType

import numpy as np
import pytest
from survivors import Killed, Life, Mortal, Run, initial, update
from torch import nn
from torch.distributed import Store

from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.membership import coordinator as run
from lightning_gossip.membership import stop
from lightning_gossip.membership.elastic import claims as joining
from lightning_gossip.membership.elastic import coordinator as member_control
from lightning_gossip.membership.elastic import failure_detection as watching
from lightning_gossip.membership.elastic.claims import claim_rank
from lightning_gossip.membership.elastic.coordinator import RunOver
from lightning_gossip.membership.members import JOINED, JOINING
from lightning_gossip.transport import state_transfer
from lightning_gossip.transport.link import Link

TIMEOUT = timedelta(seconds=10)

OF_A_JOINER = ("claimed", "asked", "admitted", "loaded", "joined")
OF_A_DONOR = ("before admitting", "after admitting", "while serving")


def let_all_come_soon(monkeypatch: pytest.MonkeyPatch, *modules: ModuleType) -> None:
    """Make all time-based events of a run happen ten times as early, in the membership modules and in ``modules``."""
    for module in (run, stop, watching, member_control, joining, *modules):
        monkeypatch.setattr(module, "LOOK", 0.02, raising=False)
        if hasattr(module, "HEARTBEAT"):
            monkeypatch.setattr(module, "HEARTBEAT", 0.1)
    monkeypatch.setattr(watching, "LEAD", 0.2)


@dataclass
class Stay:
    """One process of a rank, from its start until it is killed or the run ends."""

    rank: int
    life: Life
    incarnation: int = 0
    began_after: int = 0  # its step counter at the start
    taken_at: int = 0  # the donor's step counter
    donor: int = -1
    theta: np.ndarray | None = None  # its initial parameters
    over: bool = False


class Returning(Mortal):
    """A rank that admits joining ranks between its steps, or that replaces a killed one.

    Attributes:
        stay: the record of this process.
    """

    run: Returns

    def __init__(self, run: Returns, rank: int, doom: tuple[int, str] | None = None, again: bool = False) -> None:
        self.again = again
        super().__init__(run, rank)
        if again:
            self.doom = doom or (0, "")
        self.stay = Stay(rank, self.life, -1) if again else Stay(rank, self.life, theta=initial(rank))
        self._links: list[Link] = []

    def start_as(self, incarnation: int) -> None:
        if incarnation or not self.again:  # a rejoining process has no rank yet
            super().start_as(incarnation)

    # -- as a donor ---------------------------------------------------------------------------------------------

    def after_step(self, exchange: PairwiseExchange, parameter: nn.Parameter) -> None:
        if self.run.pace:
            time.sleep(self.run.pace)
        if self.coordinator.candidate is None:
            return
        candidate = self.coordinator.candidate
        self._die_if_due("before admitting")
        if self.coordinator.admit() is None:
            return
        self._die_if_due("after admitting")
        state = {
            "theta": parameter.detach().clone(),
            "exchange": exchange.state_to_join(),
            "position": self.coordinator.position(),
            "step": self.step,
            "barriers": [m for m in self.run.barriers if m > self.step],
        }
        self.run.snapshots[candidate] = (self.rank, self.step, parameter.detach().numpy().copy())
        link = state_transfer.donor_link(self.run.store, self.rank, *candidate, TIMEOUT)
        self._links.append(link)
        if self.doom[1] == "while serving" and self.doom[0] <= self.step:
            link.submit(lambda: link.send(state_transfer.Header(state_transfer.Kind.STATE, self.step, 10_000)))
            time.sleep(0.01)
            raise Killed
        state_transfer.serve(link, self.step, lambda: state)

    def _die_if_due(self, point: str) -> None:
        """Die here if this is the chosen point and the chosen step has been reached."""
        if self.doom[1] == point and self.doom[0] <= self.step:
            raise Killed

    # -- as a joining rank ------------------------------------------------------------------------------------------

    def rejoin(self) -> None:
        """Run as the replacement of a killed rank."""
        while True:
            incarnation = claim_rank(self.run.store, self.rank, self.run.world_size, self.fault_tolerance)
            self._give_up()
            self.start_as(incarnation)
            self.stay.incarnation = incarnation
            self.at("claimed")
            self.coordinator.ask()
            self.at("asked")
            donor = self.coordinator.await_donor()
            self.at("admitted")
            if (state := state_transfer.state_of(donor, self.coordinator, self.run.store)) is not None:
                break
            self.coordinator.leave("its donor was lost")
        self.coordinator.restore(state["position"])
        parameter = nn.Parameter(state["theta"])
        exchange = self.exchange_of(parameter)
        exchange.load_state_dict(state["exchange"])
        self.at("loaded")
        self.stay.donor, self.stay.taken_at = donor.rank, state["step"]
        self.stay.theta = parameter.detach().numpy().copy()
        self.step = state["step"]
        counter = self.coordinator.clock_to_join(self.coordinator.activate(donor.rank))
        # the donor's step decides which barriers remain: this rank makes no step before a barrier that it has passed
        own = min([counter, *(m - 1 for m in state["barriers"]), self.run.steps - 1])
        self.step = self.stay.began_after = self.life.steps = max(own, state["step"])
        exchange.continue_from(self.step)
        self.doom = (self.step + self.doom[0], self.doom[1])
        self.at("joined")
        self.train(exchange, parameter)

    def _give_up(self) -> None:
        if hasattr(self, "coordinator"):
            self.coordinator.close()
            self.transport.close()

    def die(self) -> None:
        super().die()
        for link in self._links:
            link.close()


@dataclass
class Returns(Run):
    """A run in which ranks rejoin.

    Attributes:
        returns: by rank, for each time that it rejoins, the point at which it is killed (see :data:`OF_A_JOINER`, or
            steps after its joining, and a point of :mod:`survivors`), or None.
        pace: minimum seconds per step.
    """

    returns: Mapping[int, list[tuple[int, str] | None]] = field(default_factory=dict)
    pace: float = 0.002
    stays: list[Stay] = field(default_factory=list)
    snapshots: dict[tuple[int, int], tuple[int, int, np.ndarray]] = field(default_factory=dict)
    errors: list[BaseException] = field(default_factory=list)

    def go(self) -> list[Life]:
        """Run all ranks, including rejoining ones; return the record of the last process of each rank."""
        threads = [threading.Thread(target=self._live, args=(rank,), daemon=True) for rank in range(self.world_size)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(timeout=25)
            assert not thread.is_alive(), "a rank hangs"
        if self.errors:
            raise self.errors[0]
        return [stay.life for stay in self.stays]

    def _live(self, rank: int) -> None:
        me = Returning(self, rank)
        left = list(self.returns.get(rank, ()))
        while True:
            self.stays.append(me.stay)
            try:
                me.rejoin() if me.again else me.live()
            except Killed:
                me.die()
                if not self.delay:
                    me.life.mixed.pop(me.step, None)
                if not left:
                    return
                me = Returning(self, rank, left.pop(0), again=True)
                continue
            except RunOver:
                me.stay.over = True
            except BaseException as error:  # noqa: BLE001 - given to the test
                self.errors.append(error)
                if hasattr(me, "coordinator"):
                    me.coordinator.leave(f"{type(error).__name__}: {error}")
            if hasattr(me, "coordinator") and me.rank == next(iter(me.coordinator.members), -1):
                me.coordinator.tell_over("nothing")
            me._give_up()
            for link in me._links:
                link.close()
            return


def check_log(store: Store, world_size: int) -> None:
    """Check that log entries are unique, incarnations increase, and only active members serve as donors."""
    entries = [json.loads(store.get(f"change/{n}")) for n in range(1, 300) if store.check([f"change/{n}"])]
    for rank in range(world_size):
        kinds = [(e["kind"], e["incarnation"]) for e in entries if e["rank"] == rank]
        assert len(set(kinds)) == len(kinds), f"an entry twice: {kinds}"
        joined = [number for kind, number in kinds if kind == JOINED]
        assert joined == sorted(joined)
    active = set(range(world_size))
    for entry in entries:
        if entry["kind"] == JOINING:
            assert entry["by"] in active, f"rank {entry['by']} served before it was active itself"
        elif entry["kind"] == JOINED:
            active.add(entry["rank"])
        else:
            active.discard(entry["rank"])


def check(run: Returns) -> None:
    """Check the ranks' records against the protocol, and the ranks that reached the end against a replay."""
    check_log(run.store, run.world_size)
    for stay in run.stays:
        if stay.donor >= 0:
            by, step, theta = run.snapshots[stay.rank, stay.incarnation]
            assert (by, step) == (stay.donor, stay.taken_at)
            assert stay.theta is not None
            assert np.array_equal(stay.theta, theta), "it started with a state other than the donor's"
    for step in range(1, run.steps + 1):
        drawn = {stay.life.drawn[step] for stay in run.stays if step in stay.life.drawn}
        assert len(drawn) <= 1, f"ranks drew peers of step {step} from different members: {drawn}"
    for step in run.barriers:
        sums = {stay.life.sums[step] for stay in run.stays if step in stay.life.sums}
        assert len(sums) <= 1, f"the collective of step {step} gave {sums}"
    ended = [stay for stay in run.stays if stay.life.theta is not None]
    assert ended, "no rank reached the end"
    for stay in ended:
        assert stay.life.steps == run.steps, (
            f"rank {stay.rank}.{stay.incarnation} ended at {stay.life.steps}, admitted at {stay.taken_at}"
        )
        assert stay.life.longest < run.longest, f"rank {stay.rank} was blocked for {stay.life.longest:.2f} s"
    replayed = replay(run)
    for stay in ended:
        assert stay.life.theta is not None
        np.testing.assert_allclose(stay.life.theta, replayed[id(stay)], rtol=0, atol=1e-12)


def replay(run: Returns) -> dict[int, np.ndarray]:
    """Replay the mixing rule in one loop from the records; a joining rank starts with the state that it received."""
    stays = [stay for stay in run.stays if stay.theta is not None]
    theta = {id(stay): stay.theta.copy() for stay in stays if stay.theta is not None}
    due: dict[int, dict[int, np.ndarray]] = {}
    for step in range(1, run.steps + 1):
        there = [s for s in stays if s.began_after < step]
        snapshots = {id(stay): theta[id(stay)].copy() for stay in there}
        latest: dict[int, Stay] = {}
        for stay in there:
            if stay.rank not in latest or latest[stay.rank].incarnation < stay.incarnation:
                latest[stay.rank] = stay
        for stay in there:
            partners = stay.life.mixed.get(step, ())
            if partners:
                moves = sum(snapshots[id(stay)] - snapshots[id(latest[k])] for k in partners)
                due.setdefault(step + run.delay, {})[id(stay)] = run.rule.weight(len(partners)) * moves
        for stay in there:
            if 0 < stay.life.died_at <= step and stay.life.steps < step:
                continue
            now = theta[id(stay)]
            theta[id(stay)] = now + update(now, stay.rank, step) - due.get(step, {}).pop(id(stay), 0.0)
    for step in sorted(s for s in due if s > run.steps):
        for key, moves in due[step].items():
            theta[key] = theta[key] - moves
    return theta
