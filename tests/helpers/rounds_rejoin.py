"""Ranks as threads that train in rounds, are killed at any point, and rejoin with the global parameters of the others.

A replay checks all ranks that reach the end, including rejoined ones, against the outer step's rule.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import reduce
from typing import Any

import numpy as np
from torch import Tensor, nn

from helpers.rejoin_common import Rejoining, Stay, WithReturns
from helpers.rounds_failures import SHAPES, Mortal, Run, check_kept, initial, update
from helpers.waiting import LIMIT
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.membership.admission import ADMISSION, admit_together
from lightning_gossip.rules.fragments import strided

OF_A_DONOR = ("before the barrier", "before admitting", "after admitting", "after its message", "while serving")


class Returning(Rejoining, Mortal):
    """A rank that admits joining ranks together with all others, or that replaces a killed one."""

    run: Returns

    def dies(self, step: int, point: str) -> bool:
        """Return whether the rank is killed here: at the first such point from the chosen step on."""
        return self.doom[1] == point and 0 < self.doom[0] <= step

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
        step = self.coordinator.poll(agreed, time.monotonic() + LIMIT)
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
        copies = {name: parameter.detach().clone() for name, parameter in model.items()}
        self.serve(entry, {"model": copies, "rounds": rounds.state_to_join()}, _state_of(rounds, model))

    # -- as a joining rank ------------------------------------------------------------------------------------------

    def rejoin(self) -> None:
        """Run as the replacement of a killed rank."""
        state = self.state_of_donor()
        model = {name: nn.Parameter(value) for name, value in state["model"].items()}
        rounds = self.rounds_of(model)
        rounds.load_state_dict(state["rounds"])
        self.step = self.stay.began_after = rounds.step
        assert self.step == self.stay.taken_at
        self.stay.began_with = _state_of(rounds, model)
        self.die_if_due("loaded")
        time.sleep(self.run.loading)
        self.coordinator.activate(self.stay.donor[0])
        self.die_if_due("joined")
        if self.doom[0]:
            self.doom = (self.step + self.doom[0], self.doom[1])
        self.train(rounds, model)


@dataclass
class Returns(WithReturns, Run):
    """A run in which ranks rejoin.

    Attributes:
        loading: seconds that a joining rank needs to get ready.
        busy: every so many steps, no rank can serve its state, as in an epoch's last steps; 0 for never.
    """

    loading: float = 0.0
    busy: int = 0
    rank_class = Returning

    def can_serve(self, step: int) -> bool:
        return not self.busy or step % self.busy != 0

    def check(self, ended: list[Stay]) -> None:
        """Check that all ranks have equal global parameters, and that a replay matches."""
        check_kept(stay.life for stay in self.stays)
        applied: dict[tuple[int, int], tuple[int, ...]] = {}
        for stay in self.stays:
            for (step, part), members in stay.life.applied.items():
                if step > stay.began_after:  # exchanges in flight of the donor contain only the number of members
                    assert applied.setdefault((step, part), members) == members, f"other members in step {step}"
        theta, common = _replay(self, applied)
        for stay in ended:
            mine = {key for key in stay.life.applied if key[0] > stay.began_after}
            assert mine == {key for key in applied if key[0] > stay.began_after}, "it skipped a round"
            for name in SHAPES:
                np.testing.assert_allclose(stay.life.theta[name], theta[id(stay)][name], rtol=0, atol=1e-11)
                np.testing.assert_allclose(stay.life.end[name], common[name], rtol=0, atol=1e-11)


def _state_of(rounds: Rounds, model: Mapping[str, nn.Parameter]) -> dict[str, Tensor]:
    """Return a copy of a rank's parameters, global parameters and momenta."""
    state = rounds._state.state_dict()
    copied = {f"parameter {name}": parameter.detach().clone() for name, parameter in model.items()}
    return copied | {f"{kind} {name}": state[kind][name] for kind in ("starts", "velocities") for name in state[kind]}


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
