"""Ranks as threads, some of which are killed and rejoin. Both donors and joining ranks can be killed at any point.

A replay checks the surviving and rejoined ranks against the mixing rule, starting at the donor's snapshot.
"""

import time
from dataclasses import dataclass

import numpy as np
from torch import nn

from helpers.gossip_failures import Mortal, Run, initial, update
from helpers.rejoin_common import Rejoining, Stay, WithReturns
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange

OF_A_DONOR = ("before admitting", "after admitting", "while serving")


class Returning(Rejoining, Mortal):
    """A rank that admits joining ranks between its steps, or that replaces a killed one."""

    def after_step(self, exchange: PairwiseExchange, parameter: nn.Parameter) -> None:
        if self.run.pace:
            time.sleep(self.run.pace)
        if self.coordinator.candidate is not None and (entry := self.coordinator.admit()) is not None:
            theta = parameter.detach().clone()
            self.serve(entry, {"theta": theta, "exchange": exchange.state_to_join()}, theta.numpy())

    def rejoin(self) -> None:
        """Run as the replacement of a killed rank."""
        state = self.state_of_donor()
        parameter = nn.Parameter(state["theta"])
        exchange = self.exchange_of(parameter)
        exchange.load_state_dict(state["exchange"])
        self.stay.began_with = parameter.detach().numpy().copy()
        self.die_if_due("loaded")
        self.step = state["step"]
        counter = self.coordinator.clock_to_join(self.coordinator.activate(self.stay.donor[0]))
        # the donor's step decides which barriers remain: this rank makes no step before a barrier that it has passed
        own = min([counter, *(m - 1 for m in self.run.barriers if m > state["step"]), self.run.steps - 1])
        self.step = self.stay.began_after = self.life.steps = max(own, state["step"])
        exchange.continue_from(self.step)
        self.die_if_due("joined")
        self.doom = (self.step + self.doom[0], self.doom[1])
        self.train(exchange, parameter)


@dataclass
class Returns(WithReturns, Run):
    """A run in which ranks rejoin."""

    rank_class = Returning

    def check(self, ended: list[Stay]) -> None:
        """Check the ranks' records against the protocol, and the ranks that reached the end against a replay."""
        for step in range(1, self.steps + 1):
            drawn = {stay.life.drawn[step] for stay in self.stays if step in stay.life.drawn}
            assert len(drawn) <= 1, f"ranks drew peers of step {step} from different members: {drawn}"
        for step in self.barriers:
            sums = {stay.life.sums[step] for stay in self.stays if step in stay.life.sums}
            assert len(sums) <= 1, f"the collective of step {step} gave {sums}"
        replayed = replay(self)
        for stay in ended:
            np.testing.assert_allclose(stay.life.theta, replayed[id(stay)], rtol=0, atol=1e-12)


def replay(run: Returns) -> dict[int, np.ndarray]:
    """Replay the mixing rule in one loop from the records; a joining rank starts with the state that it received."""
    stays = [stay for stay in run.stays if stay.incarnation == 0 or stay.began_after]
    theta = {id(stay): stay.began_with if stay.donor else initial(stay.rank) for stay in stays}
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
