"""Ranks as threads that train in rounds. Some of them are killed at any point of an all-reduce."""

import itertools
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed import HashStore

from helpers.gossip_failures import Killed, all_at_once, control_of
from helpers.waiting import LIMIT, LOST_AFTER, SOON, TIMEOUT
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.votes import Decision, Vote, Votes
from lightning_gossip.exchange.rounds.buffers import Round
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.rules.fragments import strided
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.transport.all_reduce import AllReduce
from lightning_gossip.transport.link import Link
from lightning_gossip.transport.link_pool import Links
from lightning_gossip.transport.pairwise.link_transport import end_of_rank

SHAPES = {"a.weight": (7, 3), "a.bias": (7,), "b.weight": (5, 7), "c.weight": (1,), "d.weight": (40,), "d.bias": (3, 2)}

OF_AN_ALL_REDUCE = (
    "before posting",
    "before its turn",
    "in its first half",
    "before gather",
    "in its second half",
    "before its vote",
    "after its vote",
    "before the vote",
    "after the vote",
)
"""Points at which a rank can die in a round; only the rank that writes the decision passes the points of "the vote".

The first half of an all-reduce is the reduce-scatter, the second half the all-gather. A rank can also die
"at message 1", "at message 2" and so on, which are the swaps on all of its links.
"""


def initial() -> dict[str, np.ndarray]:
    generator = np.random.default_rng(0)
    return {name: generator.normal(size=shape) for name, shape in SHAPES.items()}


def update(theta: np.ndarray, rank: int, step: int) -> np.ndarray:
    """Return the update of a rank's optimizer: SGD on a noisy quadratic that differs between ranks."""
    return -0.1 * (theta - rank + np.random.default_rng([rank, step, theta.size]).normal(size=theta.shape))


@dataclass
class Life:
    """The record of one rank."""

    applied: dict[tuple[int, int], tuple[int, ...]] = field(default_factory=dict)  # (step posted, fragment) → members
    kept: dict[tuple[int, int], dict[str, Tensor]] = field(default_factory=dict)  # same keys; global state
    steps: int = 0  # completed
    died_at: int = 0  # step; 0 if it was not killed
    longest: float = 0.0  # seconds of a step or barrier
    theta: dict[str, np.ndarray] | None = None
    end: dict[str, Tensor] | None = None  # global parameters and momenta
    error: BaseException | None = None


class MortalStore:
    """The run's store, which a killed rank can no longer reach."""

    def __init__(self, me: Mortal) -> None:
        self._me = me

    def __getattr__(self, name: str) -> Any:
        if self._me.dying:
            self._me.die()
            raise Killed
        return getattr(self._me.run.store, name)


class MortalVote(Vote):
    me: Mortal

    def vote_yes(self, gives_up: Callable[[], bool]) -> Decision | None:
        self.me.at("before its vote")
        return super().vote_yes(gives_up)

    def _yes(self, rank: int) -> str:
        if self._written:
            self.me.at("after its vote")
        return super()._yes(rank)

    def _end(self, word: Decision) -> Decision:
        self.me.at("before the vote")
        held = super()._end(word)
        self.me.at("after the vote")
        return held


class MortalVotes(Votes):
    me: Mortal

    def on(self, question: str, members: Mapping[int, int]) -> Vote:
        self.me.round_step = int(question.split(".")[1])
        self.me.swaps, self.me.half = 0, "first"
        self.me.messages = 0
        self.me.at("before its turn")
        vote = MortalVote(self, f"vote/{question}", members)
        vote.me = self.me
        return vote


class MortalReducer(AllReduce):
    me: Mortal

    def post(self, header: Any, sent: Any, buffer: Any, combine: Any, *rest: Any) -> Any:
        if combine is None:
            return super().post(header, sent, buffer, combine, *rest)

        def combining(*args: Any) -> None:
            self.me.at("before gather")
            combine(*args)
            self.me.swaps, self.me.half = 0, "second"

        return super().post(header, sent, buffer, combining, *rest)

    def _work(self) -> None:
        try:
            super()._work()
        except Killed:
            self.me.die()


class MortalLinks(Links):
    me: Mortal

    def to(self, peer: str) -> Link:
        if self.me.dying:
            raise Killed
        made = peer not in self._links
        link = super().to(peer)
        if made:
            swap = link.swap

            def swapping(outgoing: Tensor | None, incoming: Tensor | None, *pipeline) -> None:
                me = self.me
                with me.lock:
                    me.swaps += 1
                    first = me.swaps == 1
                    me.messages += 1
                    message = me.messages
                if me.doomed_at(f"at message {message}"):
                    me.dying = True
                    raise RuntimeError("killed")
                if me.doomed_at(f"in its {me.half} half") and not first:  # with one other rank, it is complete
                    time.sleep(0.02)
                    me.dying = True
                    raise RuntimeError("killed")
                swap(outgoing, incoming, *pipeline)

            vars(link)["swap"] = swapping
        return link


class Mortal:
    """A rank that can be killed at any point."""

    def __init__(self, run: Run, rank: int) -> None:
        self.run, self.rank = run, rank
        self.life = Life()
        self.step = self.swaps = self.messages = 0
        self.round_step = 0  # the step of the all-reduce on which the helper thread works
        self.half = "first"
        self.dying = self.dead = False
        self.lock, self.burial = threading.Lock(), threading.Lock()
        self.doom = run.dooms.get(rank, (0, ""))
        self.process = f"threads|{rank}|{run.number()}"
        self.fault_tolerance = FaultTolerance(run.min_replicas, LOST_AFTER, self.process, run.is_gone)
        self.start_as(0)

    def start_as(self, incarnation: int) -> None:
        """Connect to the run as this incarnation of the rank."""
        run, rank = self.run, self.rank
        self.coordinator = control_of(self, incarnation)
        check = self.coordinator.check

        def checking() -> None:
            self.breathe()  # all threads of a process end at once
            check()

        vars(self.coordinator)["check"] = checking
        store: Any = MortalStore(self)
        self.links = MortalLinks(run.store, end_of_rank(rank, incarnation), TIMEOUT)
        votes = MortalVotes(store, self.coordinator)
        self.links.me = votes.me = self
        self.transport = MortalReducer(self.links, self.coordinator, votes, run.nodes)
        self.transport.me = self

    def dies(self, step: int, point: str) -> bool:
        return self.doom == (step, point)

    def doomed_at(self, point: str) -> bool:
        return self.dies(self.round_step, point)

    def at(self, point: str) -> None:
        if self.dying or self.doomed_at(point):
            self.die()
            raise Killed

    def die(self) -> None:
        """Leave what the kernel leaves after SIGKILL: closed connections, no heartbeat, and no message."""
        with self.burial:
            self.dying = True
            if not self.dead:
                self.dead = True
                self.life.died_at = self.step
                self.coordinator._end_threads()
                self.run.gone.add(self.process)
                self.transport._thread.ask_to_end()  # it would keep the whole run in memory, and slow down later ones
                self.links.close()

    def breathe(self) -> None:
        if self.dying:
            raise Killed

    def live(self) -> None:
        model = {name: nn.Parameter(torch.tensor(value)) for name, value in initial().items()}
        rounds = self.rounds_of(model)
        self.coordinator.begin(LIMIT)
        self.train(rounds, model)

    def rounds_of(self, model: dict[str, nn.Parameter]) -> Rounds:
        run = self.run
        rounds = Rounds(
            self.rank,
            run.world_size,
            run.period,
            run.outer,
            self.transport,
            lambda: model,
            delay=run.delay,
            fragments=run.fragments,
            wire_dtype=run.wire_dtype,
            members=self.coordinator.all_at,
        )
        self._record(rounds)
        return rounds

    def train(self, rounds: Rounds, model: dict[str, nn.Parameter]) -> None:
        """Make the remaining steps, and enter a barrier at the end."""
        run = self.run
        while rounds.step < run.last_step(self.rank, run.steps):
            start = time.monotonic()
            self.step = rounds.step + 1
            if self.dies(self.step, "before posting"):
                raise Killed
            rounds.begin_step()
            with torch.no_grad():
                for parameter in model.values():
                    parameter.add_(torch.tensor(update(parameter.numpy(), self.rank, self.step)))
            rounds.end_step()
            self.breathe()
            self.life.steps = self.step
            for barrier in run.barriers:
                if self.step == run.last_step(self.rank, barrier):
                    self._enter_barrier(rounds, f"step {barrier}")
            self.after_step(rounds, model)
            self.life.longest = max(self.life.longest, time.monotonic() - start)
        self._enter_barrier(rounds, "the last step")
        rounds.finish()
        self.breathe()
        self.coordinator.barrier("the end")
        self.life.end = self._kept(rounds)
        self.life.theta = {name: parameter.detach().numpy().copy() for name, parameter in model.items()}

    def after_step(self, rounds: Rounds, model: dict[str, nn.Parameter]) -> None:
        """Hook for actions between two steps."""

    def _enter_barrier(self, rounds: Rounds, reason: str) -> None:
        rounds.pause()
        self.breathe()
        barrier = self.coordinator.barrier(reason)
        rounds.continue_from(barrier.clock)
        self.step = rounds.step
        if barrier.skipped:
            rounds.reset_links(barrier.number)

    def _kept(self, rounds: Rounds) -> dict[str, Tensor]:
        state = rounds._state.state_dict()
        return state["starts"] | {f"momentum of {name}": value for name, value in state["velocities"].items()}

    def _record(self, rounds: Rounds) -> None:
        move = rounds._move

        def moving(round_: Round) -> None:
            self.breathe()
            self.life.applied[round_.step, round_.part] = round_.members
            of_part = {
                name: value for name, value in self._kept(rounds).items() if name.split()[-1] in round_.parameters
            }
            self.life.kept[round_.step, round_.part] = of_part
            move(round_)

        vars(rounds)["_move"] = moving


@dataclass
class Run:
    """Ranks of one run, as threads.

    Attributes:
        dooms: by rank, the step of a round and the point at which it is killed.
        barriers: steps after which all ranks enter a barrier.
        early: by rank, how many steps before the others it enters every barrier.
        nodes: the node of each rank; None if each has its own.
    """

    world_size: int
    dooms: Mapping[int, tuple[int, str]] = field(default_factory=dict)
    period: int = 4
    delay: int = 0
    fragments: int = 1
    wire_dtype: torch.dtype | None = None
    outer: OuterStep = field(default_factory=lambda: OuterStep(0.7, 0.9))
    steps: int = 22
    barriers: tuple[int, ...] = ()
    early: Mapping[int, int] = field(default_factory=dict)
    min_replicas: int = 1
    nodes: Sequence[int] | None = None

    def __post_init__(self) -> None:
        self.store, self.gone = HashStore(), set[str]()
        self._processes = itertools.count()

    def number(self) -> int:
        return next(self._processes)

    def is_gone(self, process: str) -> bool:
        return process in self.gone

    def last_step(self, rank: int, step: int) -> int:
        return step - self.early.get(rank, 0)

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
                if me.dying:
                    me.die()
                    return
                me.life.error = error
                me.coordinator.leave(f"{type(error).__name__}: {error}")
            me.transport.close()
            me.coordinator.close()

        all_at_once(self.world_size, run)
        return lives


def check(run: Run, lives: Sequence[Life]) -> None:
    """Check that global parameters and momenta are equal on all ranks, parameters match a replay, and no rank hung."""
    survivors = [rank for rank, life in enumerate(lives) if not life.died_at]
    assert survivors
    for rank in survivors:
        if (error := lives[rank].error) is not None:
            raise error
        assert lives[rank].longest < SOON, f"rank {rank} was blocked for {lives[rank].longest:.2f} s"
        assert lives[rank].applied == lives[survivors[0]].applied
    check_kept(lives)
    if not run.early:
        check_replay(run, lives, survivors)


def check_kept(lives: Iterable[Life]) -> None:
    """Check that ranks that applied the same round have the same global parameters and momenta, bit for bit."""
    first: dict[tuple[int, int], dict[str, Tensor]] = {}
    for life in lives:
        for (step, part), kept in life.kept.items():
            for name, value in first.setdefault((step, part), kept).items():
                assert torch.equal(value, kept[name]), f"{name} differs after the round of step {step}"


def check_replay(run: Run, lives: Sequence[Life], survivors: Sequence[int]) -> None:
    theta, common = replay(run, lives, lives[survivors[0]].applied)
    for rank in survivors:
        own, end = lives[rank].theta, lives[rank].end
        assert own is not None
        assert end is not None
        assert lives[rank].steps == run.steps
        for name in SHAPES:
            np.testing.assert_allclose(own[name], theta[rank][name], rtol=0, atol=1e-12)
            np.testing.assert_allclose(end[name], common[name], rtol=0, atol=1e-12)


def replay(
    run: Run, lives: Sequence[Life], applied: Mapping[tuple[int, int], tuple[int, ...]]
) -> tuple[list[dict[str, np.ndarray]], dict[str, np.ndarray]]:
    """Replay the outer steps of all ranks in one loop, from the applied rounds."""
    a, v = initial(), {name: np.zeros(shape) for name, shape in SHAPES.items()}
    theta = [initial() for _ in lives]
    parts = strided({name: int(np.prod(shape)) for name, shape in SHAPES.items()}, run.fragments)
    due: dict[int, list[tuple[int, int, list[dict[str, np.ndarray]]]]] = {}

    def apply(posted: int, part: int, snapshots: list[dict[str, np.ndarray]]) -> None:
        if (members := applied.get((posted, part))) is None:
            return
        for name in parts[part]:
            pseudo_gradient = reduce(np.add, (a[name] - snapshots[rank][name] for rank in members)) / len(members)
            v[name] = run.outer.momentum * v[name] + pseudo_gradient
            a[name] = a[name] - run.outer.lr * (pseudo_gradient + run.outer.momentum * v[name])
            for rank in range(len(lives)):
                theta[rank][name] = theta[rank][name] + (a[name] - snapshots[rank][name])

    for step in range(1, run.steps + 1):
        for part in range(run.fragments):
            if step % run.period == part * run.period // run.fragments:
                snapshots = [{name: value.copy() for name, value in model.items()} for model in theta]
                due.setdefault(step + run.delay, []).append((step, part, snapshots))
        for rank, model in enumerate(theta):
            for name in model:
                model[name] = model[name] + update(model[name], rank, step)
        for round_ in due.pop(step, []):
            apply(*round_)
    for step in sorted(due):
        for round_ in due[step]:
            apply(*round_)
    return theta, a
