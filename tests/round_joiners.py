"""Ranks as threads that train in rounds, are killed at any point, and rejoin with the global parameters of the others.

A replay checks all ranks that reach the end, including rejoined ones, against the outer step's rule.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from functools import reduce
from typing import Any

import numpy as np
import torch
from joiners import OF_A_JOINER, check_log
from round_survivors import SHAPES, Life, Mortal, Run, check_kept, initial, update
from survivors import Killed
from torch import Tensor, nn

from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.membership.elastic.admission import ADMISSION, admit_together
from lightning_gossip.membership.elastic.claims import claim_rank
from lightning_gossip.membership.elastic.coordinator import RunOver
from lightning_gossip.membership.members import Change
from lightning_gossip.rules.fragments import strided
from lightning_gossip.transport import state_transfer
from lightning_gossip.transport.link import Link

TIMEOUT = timedelta(seconds=10)

OF_A_DONOR = ("before the barrier", "before admitting", "after admitting", "after its message", "while serving")

__all__ = ["OF_A_DONOR", "OF_A_JOINER", "Returns", "Stay", "check"]


@dataclass
class Stay:
    """One process of a rank, from its start until it is killed or the run ends."""

    rank: int
    life: Life
    incarnation: int = 0
    began_after: int = 0  # its step counter at the start: that of its donor's snapshot
    donor: tuple[int, int] | None = None  # rank and incarnation
    began_with: dict[str, Tensor] = field(default_factory=dict)  # parameters, global parameters and momenta
    over: bool = False

    @property
    def ended(self) -> bool:
        return self.life.theta is not None


class Returning(Mortal):
    """A rank that admits joining ranks together with all others, or that replaces a killed one."""

    run: Returns

    def __init__(self, run: Returns, rank: int, doom: tuple[int, str] | None = None, again: bool = False) -> None:
        self.joining: list[Link] = []
        self.again = again
        super().__init__(run, rank)
        if again:
            self.doom = doom or (0, "")
        self.stay = Stay(rank, self.life, incarnation=-1 if again else 0)

    def start_as(self, incarnation: int) -> None:
        if self.again and not incarnation:
            return  # it has no rank yet
        super().start_as(incarnation)
        admit = self.coordinator.admit

        def admitting() -> Change | None:
            self.die_if_due("before admitting")
            entry = admit()
            self.die_if_due("after admitting")
            return entry

        vars(self.coordinator)["admit"] = admitting

    def dies(self, step: int, point: str) -> bool:
        """Return whether the rank is killed here: at the first such point from the chosen step on."""
        return self.doom[1] == point and 0 < self.doom[0] <= step

    def die_if_due(self, point: str) -> None:
        if self.dies(max(1, self.step), point):
            raise Killed

    # -- as a donor ---------------------------------------------------------------------------------------------

    def after_step(self, rounds: Rounds, model: dict[str, nn.Parameter]) -> None:
        coordinator = self.coordinator
        if self.run.pace:
            time.sleep(self.run.pace)
        what = coordinator.actions.due(self.step, self._agreement)
        if what is not None and coordinator.claim(what)[1] == what:
            self._admit(rounds, model)
        if coordinator.candidate is not None:
            coordinator.actions.request(ADMISSION)

    def _agreement(self, agreed: Any) -> int:
        step = self.coordinator.poll(agreed, time.monotonic() + 20)
        assert step is not None, "the other ranks did not agree on a step at which all can stop"
        return step

    def _admit(self, rounds: Rounds, model: dict[str, nn.Parameter]) -> None:
        self.die_if_due("before the barrier")
        self._enter_barrier(rounds, ADMISSION)
        self.coordinator.actions.finish(ADMISSION)
        entry = admit_together(self.coordinator, self.run.can_serve(self.step))
        self.breathe()
        if entry is None:
            return
        self.die_if_due("after its message")
        state = {
            "model": {name: parameter.detach().clone() for name, parameter in model.items()},
            "rounds": rounds.state_to_join(),
            "position": self.coordinator.position(),
            "by": self.stay.incarnation,
        }
        candidate = entry.rank, entry.incarnation
        self.run.snapshots[candidate] = (self.rank, self.step, _state_of(rounds, model))
        link = state_transfer.donor_link(self.run.store, self.rank, *candidate, TIMEOUT)
        self.joining.append(link)
        if self.dies(self.step, "while serving"):
            link.submit(lambda: link.send(state_transfer.Header(state_transfer.Kind.STATE, self.step, 10_000)))
            time.sleep(0.01)
            raise Killed
        state_transfer.serve(link, self.step, lambda: state)

    # -- as a joining rank ------------------------------------------------------------------------------------------

    def rejoin(self) -> None:
        """Run as the replacement of a killed rank."""
        while True:
            incarnation = claim_rank(self.run.store, self.rank, self.run.world_size, self.fault_tolerance, self.breathe)
            self.give_up()
            self.start_as(incarnation)
            self.stay.incarnation = incarnation
            self.die_if_due("claimed")
            self.coordinator.ask()
            self.die_if_due("asked")
            donor = self.coordinator.await_donor()
            self.die_if_due("admitted")
            if (state := state_transfer.state_of(donor, self.coordinator, self.run.store)) is not None:
                break
            self.coordinator.leave("its donor was lost")
        self.coordinator.restore(state["position"])
        model = {name: nn.Parameter(value) for name, value in state["model"].items()}
        rounds = self.rounds_of(model)
        rounds.load_state_dict(state["rounds"])
        self.step = self.stay.began_after = rounds.step
        self.stay.donor = donor.rank, int(state["by"])
        self.stay.began_with = _state_of(rounds, model)
        self.die_if_due("loaded")
        time.sleep(self.run.loading)
        self.coordinator.activate(donor.rank)
        self.die_if_due("joined")
        if self.doom[0]:
            self.doom = (self.step + self.doom[0], self.doom[1])
        self.train(rounds, model)

    def give_up(self) -> None:
        """Close all connections, as a process does that keeps running."""
        if hasattr(self, "coordinator"):
            self.reducer.close()
            self.coordinator.close()
        for link in self.joining:
            link.close()

    def die(self) -> None:
        if hasattr(self, "coordinator"):
            super().die()
        for link in self.joining:
            link.close()


@dataclass
class Returns(Run):
    """A run in which ranks rejoin.

    Attributes:
        returns: by rank, for each time that it rejoins, the point at which it is killed then (at step 1 for those of
            :data:`OF_A_JOINER`, or steps after its joining, and a point of :mod:`round_survivors`), or None.
        pace: minimum seconds per step.
        loading: seconds that a joining rank needs to get ready.
        busy: every so many steps, no rank can serve its state, as in an epoch's last steps; 0 for never.
    """

    returns: Mapping[int, list[tuple[int, str] | None]] = field(default_factory=dict)
    pace: float = 0.002
    loading: float = 0.0
    busy: int = 0
    stays: list[Stay] = field(default_factory=list)
    snapshots: dict[tuple[int, int], tuple[int, int, dict[str, Tensor]]] = field(default_factory=dict)
    errors: list[BaseException] = field(default_factory=list)

    def can_serve(self, step: int) -> bool:
        return not self.busy or step % self.busy != 0

    def go(self) -> list[Life]:
        """Run all ranks, including those that rejoin."""
        threads = [threading.Thread(target=self._live, args=(rank,), daemon=True) for rank in range(self.world_size)]
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + 60
        for thread in threads:
            thread.join(timeout=max(0.0, deadline - time.monotonic()))
            if thread.is_alive() and not self.errors:
                raise AssertionError("a rank hangs")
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
            except RunOver:
                me.stay.over = True
            except BaseException as error:  # noqa: BLE001 - given to the test
                if not me.dying:
                    self.errors.append(error)
                    if hasattr(me, "coordinator"):
                        me.coordinator.leave(f"{type(error).__name__}: {error}")
                else:
                    me.die()
            if not me.dead:
                if me.stay.ended and me.rank == me.coordinator.members[0]:
                    me.coordinator.tell_over("nothing")
                me.give_up()
                return
            if not left:
                return
            me = Returning(self, rank, left.pop(0), again=True)


def _state_of(rounds: Rounds, model: Mapping[str, nn.Parameter]) -> dict[str, Tensor]:
    """Return a copy of a rank's parameters, global parameters and momenta."""
    state = rounds._state.state_dict()
    copied = {f"parameter {name}": parameter.detach().clone() for name, parameter in model.items()}
    return copied | {f"{kind} {name}": state[kind][name] for kind in ("starts", "velocities") for name in state[kind]}


def check(run: Returns) -> None:
    """Check that all ranks have equal global parameters, joining ranks start as their donor, and a replay matches."""
    check_log(run.store, run.world_size)
    for stay in run.stays:
        if stay.donor is not None:
            by, step, state = run.snapshots[stay.rank, stay.incarnation]
            assert (by, step) == (stay.donor[0], stay.began_after)
            assert state.keys() == stay.began_with.keys()
            for name, value in state.items():
                assert torch.equal(value, stay.began_with[name]), f"{name} is not the donor's"
    check_kept(stay.life for stay in run.stays)
    applied: dict[tuple[int, int], tuple[int, ...]] = {}
    for stay in run.stays:
        for (step, part), members in stay.life.applied.items():
            if step > stay.began_after:  # exchanges in flight of the donor contain only the number of members
                assert applied.setdefault((step, part), members) == members, (
                    f"ranks applied the round of step {step} with different members"
                )
    ended = [stay for stay in run.stays if stay.ended]
    assert ended, "no rank reached the end"
    for stay in ended:
        mine = {key for key in stay.life.applied if key[0] > stay.began_after}
        assert mine == {key for key in applied if key[0] > stay.began_after}, "it skipped a round"
        assert stay.life.steps == run.steps
        assert stay.life.longest < run.longest, f"rank {stay.rank} was blocked for {stay.life.longest:.2f} s"
    theta, common = _replay(run, applied)
    for stay in ended:
        own, end = stay.life.theta, stay.life.end
        assert own is not None
        assert end is not None
        for name in SHAPES:
            np.testing.assert_allclose(own[name], theta[id(stay)][name], rtol=0, atol=1e-11)
            np.testing.assert_allclose(end[name], common[name], rtol=0, atol=1e-11)


def _replay(
    run: Returns, applied: Mapping[tuple[int, int], tuple[int, ...]]
) -> tuple[dict[int, dict[str, np.ndarray]], dict[str, np.ndarray]]:
    """Replay the outer steps of all ranks in one loop; a joining rank starts as a copy of its donor."""
    a, v = initial(), {name: np.zeros(shape) for name, shape in SHAPES.items()}
    theta = {id(stay): initial() for stay in run.stays if stay.incarnation == 0}
    parts = strided({name: int(np.prod(shape)) for name, shape in SHAPES.items()}, run.fragments)
    due: dict[int, list[tuple[int, int, dict[int, dict[str, np.ndarray]]]]] = {}

    def process_of(rank: int, step: int) -> int:
        """Return the key of the process that is the member ``rank`` at ``step``."""
        there = [s for s in run.stays if s.rank == rank and s.began_after < step and id(s) in theta]
        return id(max(there, key=lambda stay: stay.incarnation))

    def apply(posted: int, part: int, snapshots: dict[int, dict[str, np.ndarray]]) -> None:
        if (members := applied.get((posted, part))) is None:
            return
        processes = [process_of(rank, posted) for rank in members]
        for name in parts[part]:
            pseudo_gradient = reduce(np.add, (a[name] - snapshots[key][name] for key in processes)) / len(members)
            v[name] = run.outer.momentum * v[name] + pseudo_gradient
            a[name] = a[name] - run.outer.lr * (pseudo_gradient + run.outer.momentum * v[name])
            for key, snapshot in snapshots.items():
                theta[key][name] = theta[key][name] + (a[name] - snapshot[name])

    for step in range(1, run.steps + 1):
        for part in range(run.fragments):
            if step % run.period == part * run.period // run.fragments:
                snapshots = {key: {name: value.copy() for name, value in model.items()} for key, model in theta.items()}
                due.setdefault(step + run.delay, []).append((step, part, snapshots))
        for stay in run.stays:
            if (model := theta.get(id(stay))) is not None:
                for name in model:
                    model[name] = model[name] + update(model[name], stay.rank, step)
        for round_ in due.pop(step, []):
            apply(*round_)
        for stay in run.stays:
            if stay.donor is not None and stay.began_after == step:
                [donor] = [id(s) for s in run.stays if (s.rank, s.incarnation) == stay.donor]
                theta[id(stay)] = {name: value.copy() for name, value in theta[donor].items()}
                for rounds in due.values():
                    for _, _, snapshots in rounds:
                        snapshots[id(stay)] = snapshots[donor]
    for step in sorted(due):
        for round_ in due[step]:
            apply(*round_)
    return theta, a
