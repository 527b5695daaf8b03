"""Plain training loops with ``Gossip`` as threads, some of which are killed and rejoin. A fake store replaces process
groups.

Every rank trains a vector by SGD with momentum on its own noisy quadratic, and all ranks compute the consensus model
after every :data:`EVERY` steps. The length of a run depends on the events in it, not on time.
"""

import copy
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed import HashStore

from helpers import asynchronous_replay
from helpers.gossip_failures import SIZE, Killed, initial
from helpers.rejoin_common import let_all_come_soon
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT
from lightning_gossip import Gossip
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.stop import DeclaredLost
from lightning_gossip.exchange.asynchronous.exchange import Applied
from lightning_gossip.loops import elastic_ranks
from lightning_gossip.membership.state_transfer import Header, Kind, StateTransfer, donor_link
from lightning_gossip.replica.consensus import model as consensus
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.transport.pairwise import link_transport

EVERY = 10
LR, MOMENTUM, ALPHA = 0.1, 0.9, 0.4
ELASTIC = partial(Gossip, alpha=ALPHA)

IN_A_STEP = ("before posting", "posted")
AT_A_CONSENSUS = ("before its message", "after its message", "within the collective", "before the result")
AS_A_DONOR = ("before serving", "while serving")


class Theta(nn.Module):
    """A model with one vector, and a buffer that counts steps."""

    count: torch.Tensor

    def __init__(self, rank: int) -> None:
        super().__init__()
        self.theta = nn.Parameter(torch.tensor(initial(rank)))
        self.register_buffer("count", torch.zeros((), dtype=torch.int64))


def gradient(theta: np.ndarray, rank: int, step: int) -> np.ndarray:
    noise: np.ndarray = np.random.default_rng([rank, step]).normal(size=SIZE)
    return theta - rank + noise


@dataclass
class Stay:
    """One process of a rank.

    Attributes:
        doom: the step from which on it is killed, and the point within the step.
        theta, velocity: its initial parameters and momentum.
        replicas: its parameters before each consensus, by step.
        seen: for each consensus, the participating members and the model.
    """

    rank: int
    doom: tuple[int, str] | None
    began_after: int = 0
    theta: np.ndarray = field(default_factory=lambda: np.zeros(SIZE))
    velocity: np.ndarray = field(default_factory=lambda: np.zeros(SIZE))
    mixed: dict[int, tuple[int, ...]] = field(default_factory=dict)
    records: list[Applied] = field(default_factory=list)
    steps: int = 0
    died_at: int = 0
    replicas: dict[int, np.ndarray] = field(default_factory=dict)
    seen: dict[int, tuple[tuple[int, ...], np.ndarray]] = field(default_factory=dict)
    given: dict[str, Any] | None = None
    ends_with: np.ndarray | None = None
    members: tuple[int, ...] = ()
    error: BaseException | None = None
    gossip: Any = None

    def dies(self, point: str, step: int) -> None:
        if self.doom is not None and self.doom[1] == point and step >= self.doom[0]:
            raise Killed


class Loops:
    """A run of plain loops, as threads.

    Args:
        size: number of ranks.
        lives: by rank, when each of its processes is killed; None (default) for one that reaches the end.
        ends: returns whether the run may end; called after every consensus.
        replicas: the scheme's class.
        options: its arguments.

    Attributes:
        raises: by rank, the step at which an exception is raised, and the exception.
        also: additional entries that ``state`` returns.
        model: creates the model of a rank.
    """

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        size: int,
        lives: dict[int, Sequence[tuple[int, str] | None]],
        ends: Callable[[Loops], bool],
        replicas: Callable[..., Any] = ELASTIC,
        **options: Any,
    ) -> None:
        self.size, self.lives, self.ends, self.replicas = size, lives, ends, replicas
        self.options: dict[str, Any] = {"min_replicas": 1, "lost_after": LOST_AFTER} | options
        self.store, self.gone = HashStore(), set[str]()
        self.stays: list[Stay] = []
        self.given: list[tuple[tuple[int, int], dict[str, Any]]] = []
        self.here = threading.local()
        self.raises: dict[int, tuple[int, BaseException]] = {}
        self.also: dict[str, Any] = {}
        self.model: Callable[[int], Any] = Theta
        self._decided: dict[int, bool] = {}
        let_all_come_soon(monkeypatch, link_transport)
        # torch has a single hook for all threads
        monkeypatch.setattr("lightning_gossip.exchange.steps.Steps._before_update", lambda *_: None)
        monkeypatch.setattr(elastic_ranks, "FaultTolerance", self._fault_tolerance_of)
        monkeypatch.setattr("lightning_gossip.membership.elastic.StateTransfer", self._donor)
        monkeypatch.setattr(consensus, "gathered_bytes", self._dying(consensus.gathered_bytes, "within the collective"))

    def _fault_tolerance_of(self, min_replicas: int, lost_after: timedelta, **rest: int) -> FaultTolerance:
        return FaultTolerance(min_replicas, lost_after, self.here.process, self.gone.__contains__)

    def _dying(self, call: Callable[..., Any], point: str) -> Callable[..., Any]:
        def dying(*args: Any) -> Any:
            self.here.stay.dies(point, self.here.stay.steps)
            return call(*args)

        return dying

    def _donor(self, coordinator: Any, store: Any) -> StateTransfer:
        donor, serve = StateTransfer(coordinator, store), StateTransfer.serve

        def serving(joining: tuple[int, int], step: int, state: dict[str, Any]) -> None:
            stay = self.here.stay
            stay.dies("before serving", step)
            if stay.doom is not None and stay.doom[1] == "while serving":
                link = donor_link(store, coordinator.rank, *joining, TIMEOUT)
                link.submit(lambda: link.send(Header(Kind.STATE, step, 10_000))).result(timeout=LIMIT)
                donor._links.append(link)
                raise Killed
            self.given.append((joining, copy.deepcopy(state)))
            serve(donor, joining, step, state)

        vars(donor)["serve"] = serving
        return donor

    # -- a run ----------------------------------------------------------------------------------------------------

    def go(self) -> Loops:
        """Run all ranks until all have ended."""
        threads = [threading.Thread(target=self._live, args=(rank,), daemon=True) for rank in range(self.size)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(timeout=LIMIT)
            assert not thread.is_alive(), "a rank hangs"
        return self

    def _live(self, rank: int) -> None:
        for number, doom in enumerate(self.lives.get(rank, (None,))):
            self.here.process, self.here.stay = f"threads|{rank}|{number}", Stay(rank, doom)
            self.stays.append(self.here.stay)
            try:
                self._train(self.here.stay)
                return
            except Killed:
                pass
            except DeclaredLost as lost:  # it rejoins under the same rank
                self.here.stay.error = lost
                self.here.stay.gossip.__exit__(DeclaredLost, lost, None)
                continue
            except BaseException as error:  # noqa: BLE001 - given to the test
                self.here.stay.error = error
                if self.here.stay.gossip is not None:
                    self.here.stay.gossip.__exit__(type(error), error, None)
                return
            self._die(self.here.stay)

    def _die(self, stay: Stay) -> None:
        """Leave what the kernel leaves after SIGKILL: closed connections, no heartbeat, and no message."""
        gossip, run = stay.gossip, stay.gossip._membership
        stay.died_at = gossip.steps
        run._stop_watching()
        run.coordinator._end_threads()
        gossip._run.exchange.close()
        run.transfer.close()
        run._group.spoil()
        run._group.destroy()
        self.gone.add(self.here.process)
        if stay.doom is not None and stay.doom[1] in IN_A_STEP:
            stay.mixed.pop(stay.died_at, None)

    def _train(self, stay: Stay) -> None:
        model = self.model(stay.rank)
        optimizer = torch.optim.SGD(model.parameters(), LR, MOMENTUM)
        gossip = stay.gossip = self.replicas(
            model,
            store=self.store,
            rank=stay.rank,
            world_size=self.size,
            state=lambda: {"optimizer": optimizer.state_dict(), "from": stay.rank, **self.also},
            **self.options,
        )
        self._arm(stay, gossip)
        if gossip.given is not None:
            stay.given = {"module": copied(model), **copy.deepcopy(gossip.given), "step": gossip.steps}
            optimizer.load_state_dict(gossip.given["optimizer"])
            stay.velocity = optimizer.state[model.theta]["momentum_buffer"].numpy().copy()
        stay.theta = model.theta.detach().numpy().copy()
        stay.began_after = -1
        while True:
            stay.dies("before posting", gossip.steps + 1)
            with gossip.step():
                step = gossip.steps
                stay.began_after = step - 1 if stay.began_after < 0 else stay.began_after
                stay.dies("posted", step)
                if self.raises.get(stay.rank, (0,))[0] == step:
                    raise self.raises[stay.rank][1]
                model.theta.grad = torch.tensor(gradient(model.theta.detach().numpy(), stay.rank, step))
                gossip.shut()
                optimizer.step()
                model.count += 1
            stay.steps = step
            if step % EVERY == 0:
                self._enter_consensus(stay, gossip, model)
                if self._decide(step):
                    break
        gossip.close()
        stay.ends_with = model.theta.detach().numpy().copy()

    def _arm(self, stay: Stay, gossip: Any) -> None:
        coordinator, exchange = gossip._membership.coordinator, gossip._run.exchange
        announce, agree = coordinator._announce, coordinator.agree

        def announcing(*args: Any) -> None:
            stay.dies("before its message", stay.steps)
            announce(*args)
            stay.dies("after its message", stay.steps)

        def agreeing(*args: Any) -> bool:
            stay.dies("before the result", stay.steps)
            return bool(agree(*args))

        vars(coordinator).update({"_announce": announcing, "agree": agreeing})
        if not isinstance(gossip, Gossip):
            return
        if gossip._scheme.asynchronous:
            exchange.records = stay.records
            return
        mix = exchange._mix

        def mixing(in_flight: Any, *received: Any) -> bool:
            stay.mixed[in_flight.step] = in_flight.received_from
            return bool(mix(in_flight, *received))

        vars(exchange)["_mix"] = mixing

    def _enter_consensus(self, stay: Stay, gossip: Gossip, model: Theta) -> None:
        stay.replicas[stay.steps] = model.theta.detach().numpy().copy()
        with gossip.consensus():
            stay.seen[stay.steps] = gossip.members, model.theta.detach().numpy().copy()
        stay.members = gossip.members
        if not stay.records:  # otherwise an exchange that was agreed on may have been applied during the barrier
            assert np.array_equal(model.theta.detach().numpy(), stay.replicas[stay.steps]), (
                "the replica was not restored"
            )

    def _decide(self, step: int) -> bool:
        """Return whether the run ends after this step; the first rank to call this decides for all."""
        if step not in self._decided:
            self._decided.setdefault(step, self.ends(self))
        return self._decided[step]


def copied(module: nn.Module) -> dict[str, torch.Tensor]:
    return {name: value.clone() for name, value in module.state_dict().items()}


def ended(loops: Loops) -> list[Stay]:
    """Return the ranks that reached the end; raise the error of any other rank."""
    for stay in loops.stays:
        if stay.error is not None and not isinstance(stay.error, DeclaredLost):
            raise stay.error
    return [stay for stay in loops.stays if stay.ends_with is not None]


def check(loops: Loops) -> list[Stay]:
    """Check every consensus against its members' replicas, and the ranks that reached the end against a replay."""
    stays = ended(loops)
    assert stays
    for step in sorted({step for stay in stays for step in stay.seen}):
        seen = [stay.seen[step] for stay in stays if step in stay.seen]
        members, model = seen[0]
        for others, other in seen[1:]:
            assert others == members
            assert np.array_equal(model, other)
        replicas = {s.rank: s.replicas[step] for s in loops.stays if step in s.replicas and s.rank in members}
        assert len(replicas) == len(members)  # the later of two processes at one barrier
        np.testing.assert_allclose(model, np.mean([*replicas.values()], axis=0), rtol=0, atol=1e-12)
    theta = replayed(loops)
    for stay in stays:
        assert stay.ends_with is not None
        np.testing.assert_allclose(stay.ends_with, theta[id(stay)], rtol=0, atol=1e-12)
    return stays


def replayed(loops: Loops) -> dict[int, np.ndarray]:
    """Replay the mixing rule with momentum in one loop, from the exchanges and the states given to joining ranks."""
    stays = [stay for stay in loops.stays if stay.began_after >= 0]
    theta, velocity = {id(s): s.theta.copy() for s in stays}, {id(s): s.velocity.copy() for s in stays}
    rule = ElasticMixing(ALPHA)
    for step in range(1, max(stay.steps for stay in stays) + 1):
        there = [stay for stay in stays if stay.began_after < step]
        snapshots = {id(stay): theta[id(stay)].copy() for stay in there}
        latest = {stay.rank: stay for stay in there}
        for stay in there:  # also one that was killed in this step, whose snapshot may have arrived
            velocity[id(stay)] = MOMENTUM * velocity[id(stay)] + gradient(theta[id(stay)], stay.rank, step)
            theta[id(stay)] = theta[id(stay)] - LR * velocity[id(stay)]
        if not loops.options.get("overlap"):
            snapshots = dict(theta)
        for stay in there:
            partners = stay.mixed.get(step, ())
            moves = sum((snapshots[id(stay)] - snapshots[id(latest[k])] for k in partners), np.zeros(SIZE))
            theta[id(stay)] = theta[id(stay)] - (rule.weight(len(partners)) * moves if partners else 0)
    return theta


def replayed_asynchronously(loops: Loops) -> dict[int, np.ndarray]:
    """Replay asynchronous exchanges from the records of all ranks, none of which joined later."""
    velocity = {stay.rank: np.zeros(SIZE) for stay in loops.stays}

    def update(theta: np.ndarray, rank: int, step: int) -> np.ndarray:
        velocity[rank] = MOMENTUM * velocity[rank] + gradient(theta, rank, step)
        return -LR * velocity[rank]

    return asynchronous_replay.replay(
        {stay.rank: stay.theta for stay in loops.stays},
        {stay.rank: stay.steps for stay in loops.stays},
        {stay.rank: stay.records for stay in loops.stays},
        update,
        ElasticMixing(ALPHA).weight,
    )


def has_joined(loops: Loops, rank: int) -> bool:
    """Return whether a process of ``rank`` has joined and has completed exchanges since."""
    return any(s.given is not None and (len(s.mixed) > 5 or len(s.records) > 5) for s in loops.stays if s.rank == rank)
