"""What threads that are killed and rejoin do under gossip (gossip_rejoin.py) and in rounds (rounds_rejoin.py) alike."""

import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

import pytest
import torch
from torch.distributed import Store

from helpers.gossip_failures import Killed, all_at_once
from helpers.waiting import SOON, TIMEOUT
from lightning_gossip.coordination import connection, heartbeat, poller, stop
from lightning_gossip.coordination.changes import JOINED, JOINING
from lightning_gossip.coordination.elastic import claims as joining
from lightning_gossip.coordination.elastic import failure_detection as watching
from lightning_gossip.coordination.elastic import joining as member_control
from lightning_gossip.coordination.elastic.claims import claim_rank
from lightning_gossip.coordination.elastic.joining import RunOver
from lightning_gossip.membership import state_transfer
from lightning_gossip.transport.link import Link

OF_A_JOINER = ("claimed", "asked", "admitted", "loaded", "joined")


def let_all_come_soon(monkeypatch: pytest.MonkeyPatch, *modules: ModuleType) -> None:
    """Make all time-based events of a run happen ten times as early, in the membership modules and in ``modules``."""
    for module in (connection, heartbeat, poller, stop, watching, member_control, joining, *modules):
        monkeypatch.setattr(module, "POLL", 0.02, raising=False)
        if hasattr(module, "HEARTBEAT"):
            monkeypatch.setattr(module, "HEARTBEAT", 0.1)
    monkeypatch.setattr(watching, "LEAD", 0.2)


@dataclass
class Stay:
    """One process of a rank, from its start until it is killed or the run ends."""

    rank: int
    life: Any
    incarnation: int = 0
    began_after: int = 0  # its step counter at the start
    taken_at: int = 0  # the donor's step counter
    donor: tuple[int, int] | None = None  # rank and incarnation
    began_with: Any = None  # its tensors at the start
    over: bool = False

    @property
    def ended(self) -> bool:
        return self.life.theta is not None


class Rejoining:
    """Lets a `Mortal` serve joining ranks, or replace a killed one (``again``)."""

    dying = False

    def __init__(self, run: Any, rank: int, doom: tuple[int, str] | None = None, again: bool = False) -> None:
        self.again, self.served = again, list[Link]()
        super().__init__(run, rank)
        if again:
            self.doom = doom or (0, "")
        self.stay = Stay(rank, self.life, incarnation=-1 if again else 0)

    def start_as(self, incarnation: int) -> None:
        if self.again and not incarnation:
            return  # it has no rank yet
        super().start_as(incarnation)
        admit = self.coordinator.admit

        def admitting() -> Any:
            self.die_if_due("before admitting")
            entry = admit()
            self.die_if_due("after admitting")
            return entry

        vars(self.coordinator)["admit"] = admitting

    def die_if_due(self, point: str) -> None:
        """Die at the first such point from the chosen step on."""
        if self.doom[1] == point and self.doom[0] <= max(1, self.step):
            raise Killed

    def serve(self, entry: Any, state: dict[str, Any], tensors: Any) -> None:
        """Send ``state`` to the admitted process, which has to begin with ``tensors``."""
        state |= {"position": self.coordinator.position(), "step": self.step, "by": self.stay.incarnation}
        self.run.snapshots[entry.rank, entry.incarnation] = (self.rank, self.step, tensors)
        link = state_transfer.donor_link(self.run.store, self.rank, entry.rank, entry.incarnation, TIMEOUT)
        self.served.append(link)
        if self.doom[1] == "while serving" and self.doom[0] <= self.step:
            link.submit(lambda: link.send(state_transfer.Header(state_transfer.Kind.STATE, self.step, 10_000)))
            time.sleep(0.01)
            raise Killed
        state_transfer.serve(link, self.step, lambda: state)

    def state_of_donor(self) -> dict[str, Any]:
        """Claim the rank, and ask until a donor has sent its state."""
        while True:
            self.stay.incarnation = claim_rank(self.run.store, self.rank, self.run.world_size, self.fault_tolerance)
            self.give_up()
            self.start_as(self.stay.incarnation)
            self.die_if_due("claimed")
            self.coordinator.ask()
            self.die_if_due("asked")
            donor = self.coordinator.await_donor()
            self.die_if_due("admitted")
            if (state := state_transfer.state_of(donor, self.coordinator, self.run.store)) is not None:
                self.coordinator.restore(state["position"])
                self.stay.donor, self.stay.taken_at = (donor.rank, state["by"]), state["step"]
                return state
            self.coordinator.leave("its donor was lost")

    def give_up(self) -> None:
        """Close all connections, as a process does that keeps running."""
        if hasattr(self, "coordinator"):
            self.transport.close()
            self.coordinator.close()
        for link in self.served:
            link.close()

    def die(self) -> None:
        super().die()
        for link in self.served:
            link.close()


@dataclass(kw_only=True)
class WithReturns:
    """Lets the ranks of a `Run` rejoin. They are of its class ``rank_class``.

    Attributes:
        returns: by rank, for each time that it rejoins, when it is killed then: at step 1 and a point of
            :data:`OF_A_JOINER`, some steps after its joining at a point of its `Mortal`, or never (None).
        pace: minimum seconds per step.
    """

    returns: Mapping[int, list[tuple[int, str] | None]] = field(default_factory=dict)
    pace: float = 0.002
    stays: list[Stay] = field(default_factory=list)
    snapshots: dict[tuple[int, int], tuple[int, int, Any]] = field(default_factory=dict)

    def checked(self) -> list[Stay]:
        """Run all ranks and check their records; return the processes that joined and reached the end, by rank."""
        all_at_once(self.world_size, self._live)
        check_log(self.store, self.world_size)
        for stay in self.stays:
            if stay.donor is not None:
                began = stay.donor[0], stay.taken_at, stay.began_with
                torch.testing.assert_close(began, self.snapshots[stay.rank, stay.incarnation], rtol=0, atol=0)
        ended = sorted((stay for stay in self.stays if stay.ended), key=lambda stay: stay.rank)
        assert ended, "no rank reached the end"
        for stay in ended:
            assert stay.life.steps == self.steps
            assert stay.life.longest < SOON, f"rank {stay.rank} was blocked for {stay.life.longest:.2f} s"
        self.check(ended)
        return [stay for stay in ended if stay.donor is not None]

    def _live(self, rank: int) -> None:
        for number, doom in enumerate([None, *self.returns.get(rank, ())]):
            me = self.rank_class(self, rank, doom, again=number > 0)
            self.stays.append(me.stay)
            try:
                me.rejoin() if me.again else me.live()
                if rank == me.coordinator.members[0]:
                    me.coordinator.publish_training_over("nothing")
            except RunOver:
                me.stay.over = True
            except BaseException as error:
                if isinstance(error, Killed) or me.dying:
                    me.die()
                    continue
                me.coordinator.leave(f"{type(error).__name__}: {error}")
                me.give_up()
                raise
            me.give_up()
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
