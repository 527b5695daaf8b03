"""Fault tolerance in a plain loop: ranks of `Gossip` are killed at every point, and rejoin (membership/members.py)."""

from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from helpers.threaded_loops import (
    AS_A_DONOR,
    AT_A_CONSENSUS,
    EVERY,
    IN_A_STEP,
    Loops,
    Stay,
    Theta,
    check,
    ended,
    has_joined,
    replayed_asynchronously,
)
from torch import nn
from torch.distributed import HashStore

from lightning_gossip import DiLoCo, Gossip, LocalSGD
from lightning_gossip.coordination.stop import RunStopped

pytestmark = [pytest.mark.faults, pytest.mark.slow]


def after(steps: int) -> Any:
    return lambda loops: max(stay.steps for stay in loops.stays) >= steps


def test_training_without_lost_ranks_equals_its_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    loops = Loops(monkeypatch, 4, {}, after(40)).go()
    stays = check(loops)
    assert [sorted(stay.mixed) for stay in stays] == [list(range(1, stays[0].steps + 1))] * 4
    assert {stay.members for stay in stays} == {(0, 1, 2, 3)}


@pytest.mark.cases("within the collective-2")
@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("point", [*IN_A_STEP, *AT_A_CONSENSUS])
def test_other_ranks_continue_without_a_killed_rank(monkeypatch: pytest.MonkeyPatch, point: str, rank: int) -> None:
    step = 2 * EVERY + (5 if point in IN_A_STEP else 0)
    loops = Loops(monkeypatch, 4, {rank: [(step, point)]}, after(8 * EVERY), overlap=point == "posted").go()
    stays = check(loops)
    assert sorted(stay.rank for stay in stays) == sorted({0, 1, 2, 3} - {rank})
    assert {stay.members for stay in stays} == {tuple(k for k in range(4) if k != rank)}
    assert stays[0].seen[EVERY][0] == (0, 1, 2, 3)


@pytest.mark.parametrize("shared_memory", [True, False], ids=["shared memory", "links"])
@pytest.mark.parametrize("rank", [0, 2])
def test_a_rejoining_rank_gets_its_donors_state(
    monkeypatch: pytest.MonkeyPatch, rank: int, shared_memory: bool
) -> None:
    loops = Loops(
        monkeypatch,
        4,
        {rank: [(5, "posted"), None]},
        lambda loops: has_joined(loops, rank),
        shared_memory=shared_memory,
    ).go()
    stays = check(loops)
    assert_given_as_served(loops)
    [rejoined] = [stay for stay in stays if stay.rank == rank]
    assert rejoined.given is not None
    assert rejoined.given["from"] == (1 if rank == 0 else 0)
    others = [k for k in range(4) if k != rank]
    assert {stay.members for stay in stays} == {(*others, rank)}, "the rejoined rank is last in the list"


class Frozen(Theta):
    """A model that is frozen between two updates, as a GAN's discriminator may be."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "count":  # after each update
            self.theta.requires_grad_(False)


def test_a_rank_joins_while_all_parameters_are_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    loops = Loops(monkeypatch, 3, {2: [(5, "posted"), None]}, lambda loops: has_joined(loops, 2))
    loops.model = Frozen
    check(loops.go())


def assert_given_as_served(loops: Loops) -> None:
    """Check that each joined rank started with its donor's exact state, including optimizer and step counter."""
    joined = [stay for stay in loops.stays if stay.given is not None]
    assert joined
    for stay in joined:
        served = [state for (rank, _), state in loops.given if rank == stay.rank]
        assert any(
            all(torch.equal(state["module"][name], value) for name, value in stay.given["module"].items())
            and torch.equal(momentum(state["state"]), momentum(stay.given))
            and state["exchange"]["step"] == stay.given["step"]
            for state in served
            if stay.given is not None
        )


def momentum(state: Any) -> torch.Tensor:
    buffer: torch.Tensor = state["optimizer"]["state"][0]["momentum_buffer"]
    return buffer


@pytest.mark.parametrize("point", AS_A_DONOR)
def test_the_donor_dies_and_another_serves(monkeypatch: pytest.MonkeyPatch, point: str) -> None:
    lives: dict[int, Any] = {2: [(5, "posted"), None], 0: [(1, point)]}
    loops = Loops(monkeypatch, 4, lives, lambda loops: has_joined(loops, 2)).go()
    stays = check(loops)
    assert_given_as_served(loops)
    assert sorted(stay.rank for stay in stays) == [1, 2, 3]
    assert [stay.given["from"] for stay in stays if stay.given is not None] == [1]


def test_all_ranks_but_one_are_killed_and_rejoin(monkeypatch: pytest.MonkeyPatch) -> None:
    lives: dict[int, Any] = {k: [(5 + k, "posted"), None] for k in range(3)}
    loops = Loops(monkeypatch, 4, lives, lambda loops: all(has_joined(loops, k) for k in range(3))).go()
    assert sorted(stay.rank for stay in check(loops)) == [0, 1, 2, 3]


@pytest.mark.parametrize("replicas", [partial(LocalSGD, period=2), partial(DiLoCo, period=2, outer_momentum=0.5)])
def test_a_killed_rank_rejoins_the_rounds(monkeypatch: pytest.MonkeyPatch, replicas: Any) -> None:
    """All ranks, also the one that joined, start each round from the same parameters."""

    def ends(loops: Loops) -> bool:
        return any(stay.given is not None and stay.steps > stay.began_after + 2 * EVERY for stay in loops.stays)

    loops = Loops(monkeypatch, 3, {1: [(5, "posted"), None]}, ends, replicas).go()
    stays = ended(loops)
    assert_given_as_served(loops)
    assert {stay.members for stay in stays} == {(0, 2, 1)}
    assert len({stay.steps for stay in stays}) == 1
    first, *others = [stay.gossip._run.exchange.global_parameters["theta"] for stay in stays]
    assert all(torch.equal(first, other) for other in others)
    last = [stay.replicas[stay.steps] for stay in stays]
    np.testing.assert_allclose(stays[0].seen[stays[0].steps][1], np.mean(last, axis=0), rtol=0, atol=1e-12)


@pytest.mark.parametrize("point", AT_A_CONSENSUS)
def test_a_rank_killed_at_a_consensus_rejoins(monkeypatch: pytest.MonkeyPatch, point: str) -> None:
    loops = Loops(monkeypatch, 3, {1: [(2 * EVERY, point), None]}, lambda loops: has_joined(loops, 1)).go()
    assert len(check(loops)) == 3
    assert_given_as_served(loops)


def test_a_rank_that_was_declared_lost_rejoins(monkeypatch: pytest.MonkeyPatch) -> None:
    def ends(loops: Loops) -> bool:
        first = next(stay for stay in loops.stays if stay.rank == 0)
        if first.steps >= 2 * EVERY:
            first.gossip._membership.coordinator.declare_lost(2, "a test said so") if len(loops.stays) == 3 else None
        return has_joined(loops, 2)

    loops = Loops(monkeypatch, 3, {2: [None, None]}, ends).go()
    assert len(ended(loops)) == 3
    assert [type(stay.error).__name__ for stay in loops.stays if stay.error is not None] == ["DeclaredLost"]
    assert_given_as_served(loops)


def test_fewer_than_min_replicas_end_all_ranks_with_the_same_error(monkeypatch: pytest.MonkeyPatch) -> None:
    lives: dict[int, Any] = {1: [(15, "posted")], 3: [(25, "before posting")]}
    loops = Loops(monkeypatch, 4, lives, lambda loops: False, min_replicas=3).go()
    errors = [stay.error for stay in loops.stays if stay.rank in (0, 2)]
    assert [type(error) for error in errors] == [RunStopped, RunStopped]
    [text] = {str(error) for error in errors}
    assert "2 of 4 replicas are left, fewer than `min_replicas=3`" in text
    assert "rank 1 lost" in text
    assert "rank 3 lost" in text


@pytest.mark.long
@pytest.mark.parametrize("point", ["posted", "before its message", "within the collective"])
def test_asynchronous_ranks_continue_without_a_killed_rank(monkeypatch: pytest.MonkeyPatch, point: str) -> None:
    loops = Loops(monkeypatch, 4, {1: [(2 * EVERY, point)]}, after(8 * EVERY), asynchronous=True, peers="uniform").go()
    stays = ended(loops)
    theta = replayed_asynchronously(loops)
    assert [stay.members for stay in stays] == [(0, 2, 3)] * 3
    for stay in stays:
        assert stay.ends_with is not None
        np.testing.assert_allclose(stay.ends_with, theta[stay.rank], rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("variant", ["elastic", "pull", "push"])
def test_asynchronous_ranks_are_killed_and_rejoin(monkeypatch: pytest.MonkeyPatch, variant: str) -> None:
    lives: dict[int, Any] = {0: [(15, "posted"), None], 2: [(2 * EVERY, "within the collective"), None]}
    loops = Loops(
        monkeypatch,
        4,
        lives,
        lambda loops: has_joined(loops, 0) and has_joined(loops, 2),
        asynchronous=True,
        peers="uniform",
        variant=variant,
    ).go()
    assert len(ended(loops)) == 4
    assert_given_as_served(loops)


class Epochs(Loops):
    """A loop over epochs, which end on all ranks at a consensus; a joining rank starts in its donor's epoch."""

    def _train(self, stay: Stay) -> None:
        model = Theta(stay.rank)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        epoch = 0
        where: dict[str, Any] = {"store": self.store, "rank": stay.rank, "world_size": self.size}
        gossip = self.replicas(model, **where, **self.options, state=lambda: {"epoch": epoch})
        stay.gossip, stay.given = gossip, gossip.given
        epoch = (gossip.given or {"epoch": 0})["epoch"]
        while not (epoch and self._decide(epoch)):
            for _ in range(EVERY):
                with gossip.step():
                    stay.dies("posted", gossip.steps)
                    model.theta.grad = model.theta.detach() - stay.rank
                    optimizer.step()
                stay.mixed[gossip.steps] = ()
            with gossip.consensus():
                stay.seen[epoch] = gossip.members, model.theta.detach().numpy().copy()
            epoch += 1
        gossip.adopt_consensus()
        gossip.close()
        stay.ends_with, stay.steps = model.theta.detach().numpy().copy(), gossip.steps


def test_epochs_end_together_when_a_rank_joins_within_an_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    loops = Epochs(monkeypatch, 3, {1: [(2 * EVERY + 3, "posted"), None]}, lambda loops: has_joined(loops, 1)).go()
    stays = ended(loops)
    assert len(stays) == 3
    for epoch in range(max(max(stay.seen) for stay in stays) + 1):
        seen = [stay.seen[epoch] for stay in stays if epoch in stay.seen]
        assert all(members == seen[0][0] and np.array_equal(model, seen[0][1]) for members, model in seen)
    first, *others = [stay.ends_with for stay in stays if stay.ends_with is not None]
    assert all(np.array_equal(first, other) for other in others)
    assert len({stay.steps for stay in stays}) == 1


SEEDS = 6
"""Number of random runs; twenty times as many in ``make soak``."""


@pytest.mark.cases("3")
@pytest.mark.parametrize(
    "seed", [pytest.param(k, marks=[pytest.mark.soak] if k >= SEEDS else []) for k in range(20 * SEEDS)]
)
def test_a_random_walk(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Ranks are killed at any point, including donors and ranks that have just joined; at least one rank is never
    killed.
    """
    rng = np.random.default_rng([7, seed])
    size = int(rng.integers(2, 6))
    lives: dict[int, Any] = {}
    for rank in rng.permutation(size)[: int(rng.integers(1, size))].tolist():
        points = [*IN_A_STEP, *AT_A_CONSENSUS, *AS_A_DONOR]
        dooms = [(int(rng.integers(1, 60)), str(rng.choice(points)))]
        dooms += [(0, str(rng.choice([*IN_A_STEP, *AT_A_CONSENSUS]))) for _ in range(int(rng.integers(0, 3)))]
        lives[rank] = [*dooms, None] if rng.random() < 0.8 else dooms
    period = int(rng.integers(1, 4))
    scheme = {
        "peers": str(rng.choice(["matching", "uniform", "ring"])),
        "period": period,
        "shared_memory": bool(rng.random() < 0.5),
        "seed": seed,
    }
    check(Loops(monkeypatch, size, lives, no_rank_is_restarting, **scheme).go())


def no_rank_is_restarting(loops: Loops) -> bool:
    """Return whether the run has made 150 steps, and each rank is killed for good or has trained since its start."""
    last = {stay.rank: stay for stay in loops.stays}
    if max(stay.steps for stay in loops.stays) < 150:
        return False
    return all(
        len([other for other in loops.stays if other.rank == rank]) == len(loops.lives.get(rank, (None,)))
        if stay.died_at
        else stay.steps >= stay.began_after + EVERY >= EVERY
        for rank, stay in last.items()
    )


def test_a_rank_that_starts_after_training_has_ended_exits_without_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    loops = Loops(monkeypatch, 2, {1: [(5, "posted")]}, after(2 * EVERY)).go()
    assert len(check(loops)) == 1
    loops.here.process = "threads|1|1"
    with pytest.raises(SystemExit) as ending:
        Gossip(nn.Linear(2, 2), min_replicas=1, store=loops.store, rank=1, world_size=2)
    assert ending.value.code == 0
    assert "rank 1: the run is over: it ended at step" in capsys.readouterr().err


def test_a_joining_rank_with_other_settings_or_another_model_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    refused: list[BaseException] = []
    loops = Loops(monkeypatch, 3, {2: [(5, "posted"), None]}, lambda loops: bool(refused))
    train = loops._train

    def training(stay: Any) -> None:
        try:
            if len([s for s in loops.stays if s.rank == 2]) == 2 and stay.rank == 2:
                Gossip(
                    nn.Linear(2, 2), "pull", min_replicas=1, store=loops.store, rank=2, world_size=3, probability=0.5
                )
            train(stay)
        except RuntimeError as error:
            refused.append(error)
            raise

    vars(loops)["_train"] = training
    loops.go()
    [error] = refused
    assert "rank 2 cannot join: it differs from those that train. `variant` is 'pull' here but 'elastic' there" in str(
        error
    )
    assert "`probability` is 0.5 here but 1.0 there" in str(error)
    assert "parameter 'theta' is missing here" in str(error)
    assert sorted(stay.rank for stay in loops.stays if stay.ends_with is not None) == [0, 1]


@pytest.mark.parametrize("error", [ValueError("boom"), SystemExit(143)])
def test_other_ranks_continue_after_a_rank_stops_with_an_error(
    monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    loops = Loops(monkeypatch, 3, {}, after(4 * EVERY))
    loops.raises = {1: (15, error)}
    loops.go()
    [failed] = [stay for stay in loops.stays if stay.error is not None]
    assert failed.error is error
    assert [stay.members for stay in loops.stays if stay.ends_with is not None] == [(0, 2)] * 2
    changes = [str(change) for change in loops.stays[0].gossip._membership.coordinator.changes]
    cause = "it received SIGTERM" if isinstance(error, SystemExit) else "ValueError: boom"
    assert changes == [f"rank 1 left at step 15 ({cause})"]


def test_ctrl_c_ends_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    loops = Loops(monkeypatch, 3, {}, lambda loops: False)
    loops.raises = {1: (15, KeyboardInterrupt())}
    loops.go()
    assert [type(stay.error) for stay in loops.stays] == [KeyboardInterrupt] * 3


def test_a_state_that_cannot_be_transferred_is_refused_at_the_first_step(monkeypatch: pytest.MonkeyPatch) -> None:
    loops = Loops(monkeypatch, 2, {}, lambda loops: False)
    loops.also = {"loop": loops.go}
    loops.go()
    texts = {str(stay.error) for stay in loops.stays}
    assert [type(stay.error) for stay in loops.stays] == [ValueError] * 2
    assert all("`state` must return tensors, numbers, strings" in text for text in texts)


def test_different_models_are_refused_at_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    loops = Loops(monkeypatch, 2, {}, lambda loops: False)
    loops.model = lambda rank: Theta(rank) if rank == 0 else Theta(rank).float()
    loops.go()
    assert all("the ranks have different models: parameter 'theta' is" in str(stay.error) for stay in loops.stays)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"min_replicas": 0}, "`min_replicas` must be an integer of at least 1, got 0"),
        ({"min_replicas": 4}, "`min_replicas` must be an integer from 1 to 3 \\(the number of replicas\\), got 4"),
        ({"min_replicas": None}, "`store` needs `min_replicas`"),
        ({"rank": 3}, "`rank` must be an integer from 0 to 2 \\(with `store`\\), got 3"),
        ({"rank": None}, "`rank` must be"),
        ({"world_size": None}, "`world_size` must be an integer of at least 1 \\(with `store`\\), got None"),
        ({"store": None}, "`rank` and `world_size` go with `store`, got 0 and 3 without one"),
        ({"lost_after": 3}, "`lost_after` must be a positive datetime.timedelta, got 3"),
        ({"process_group": object()}, "give `store` or `process_group`, not both"),
    ],
)
def test_invalid_arguments_are_refused(arguments: dict[str, Any], message: str) -> None:
    given: dict[str, Any] = {"min_replicas": 2, "store": HashStore(), "rank": 0, "world_size": 3} | arguments
    with pytest.raises(ValueError, match=message):
        Gossip(nn.Linear(2, 2), **given)
