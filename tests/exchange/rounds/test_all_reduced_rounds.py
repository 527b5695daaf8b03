"""Compare LocalSGD and DiLoCo with a replay whose outer optimizer is torch's own."""

import copy
import io
import threading
from typing import Any

import numpy as np
import pytest
import torch
from helpers.outer_reference import exactly
from helpers.outer_replay import OPTIMIZERS, OUTER_STEPS, replay_all_reduce, to_bfloat16
from helpers.quantization_replay import to_blocks
from helpers.threaded_ranks import Rank, run_ranks
from torch import Tensor, nn

from lightning_gossip.exchange.rounds.buffers import Round
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.formats.exchanges import migrated
from lightning_gossip.replica.snapshots.flat import FlatBuffer
from lightning_gossip.rules.fragments import strided
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.transport.all_reduce import AllReduce

RANKS, PERIOD, STEPS = 4, 8, 83  # ten rounds, and some steps of the next
SHAPES = {"a.weight": (7, 3), "a.bias": (7,), "b.weight": (5, 7), "c.weight": (1,), "d.weight": (40,), "d.bias": (3, 2)}
NARROW = {
    "16 bits": (torch.bfloat16, to_bfloat16),
    "8 bits": (torch.int8, to_blocks(8)),
    "4 bits": (torch.int4, to_blocks(4)),
}


def initial() -> dict[str, np.ndarray]:
    generator = np.random.default_rng(0)
    return {name: generator.normal(size=shape) for name, shape in SHAPES.items()}


def gradient(theta: np.ndarray, rank: int, step: int) -> np.ndarray:
    """Return the gradient of a noisy quadratic that differs between ranks."""
    return theta - rank + np.random.default_rng([rank, step, theta.size]).normal(size=theta.shape)


class Training:
    """A rank's replica of :func:`initial`, its inner optimizer and its rounds."""

    def __init__(self, rank: Rank, outer: OuterStep, optimizer: str = "adamw", **kwargs: Any) -> None:
        self.rank = rank
        self.model = {name: nn.Parameter(torch.tensor(value)) for name, value in initial().items()}
        self.optimizer = OPTIMIZERS[optimizer](list(self.model.values()))
        reducer = AllReduce(rank.links, rank.coordinator)
        self.rounds = Rounds(
            rank.rank, rank.world_size, kwargs.pop("period", PERIOD), outer, reducer, lambda: self.model, **kwargs
        )
        rank.clock = lambda: self.rounds.step

    def step(self) -> None:
        self.rounds.begin_step()
        for p in self.model.values():
            p.grad = torch.tensor(gradient(p.detach().numpy(), self.rank.rank, self.rounds.step))
        self.optimizer.step()
        self.rounds.end_step()

    def state_dict(self) -> dict[str, Any]:
        model = {name: p.detach() for name, p in self.model.items()}
        return {"model": model, "optimizer": self.optimizer.state_dict(), "rounds": self.rounds.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        with torch.no_grad():
            for name, p in self.model.items():
                p.copy_(state["model"][name])
        self.optimizer.load_state_dict(state["optimizer"])
        self.rounds.load_state_dict(state["rounds"])

    @property
    def global_parameters(self) -> dict[str, Tensor]:
        self.rounds.pause()
        return {name: value.clone() for name, value in self.rounds.global_parameters.items()}


def train(outer: OuterStep, optimizer: str = "adamw", ranks: int = RANKS, **kwargs: Any) -> list[Any]:
    """Return each rank's replica and global parameters at the end."""

    def body(rank: Rank) -> Any:
        training = Training(rank, outer, optimizer, **kwargs)
        for _ in range(STEPS):
            training.step()
        replica, global_parameters = (
            {name: p.detach().numpy().copy() for name, p in training.model.items()},
            training.global_parameters,
        )
        training.rounds.close()
        return replica, global_parameters

    return run_ranks(ranks, body)


def expected(
    outer: OuterStep, optimizer: str, ranks: int = RANKS, delay: int = 0, fragments: int = 1, rounding: Any = exactly
) -> tuple[list[dict[str, np.ndarray]], dict[str, np.ndarray]]:
    names_by_fragment = strided({name: int(np.prod(shape)) for name, shape in SHAPES.items()}, fragments)
    parts = {name: part for part, names in enumerate(names_by_fragment) for name in names}
    assert set(parts.values()) == set(range(fragments))
    return replay_all_reduce(
        initial(),
        ranks,
        STEPS,
        optimizer,
        gradient,
        period=PERIOD,
        lr=outer.lr,
        momentum=outer.momentum,
        warmup=outer.warmup,
        delay=delay,
        parts=parts,
        fragments=fragments,
        rounding=rounding,
    )


def assert_equal_replay(results: list[Any], replay: Any) -> None:
    replicas, common = replay
    for (replica, global_parameters), theirs in zip(results, replicas, strict=True):
        for name in SHAPES:
            np.testing.assert_allclose(replica[name], theirs[name], rtol=0, atol=1e-12)
            np.testing.assert_allclose(global_parameters[name], common[name], rtol=0, atol=1e-12)
            assert torch.equal(global_parameters[name], results[0][1][name]), "global parameters differ"


@pytest.mark.slow
@pytest.mark.cases("DiLoCo-7-1")
@pytest.mark.parametrize("fragments", [1, 4])
@pytest.mark.parametrize("delay", [0, 3, 7])
@pytest.mark.parametrize("scheme", OUTER_STEPS)
def test_rounds_equal_a_replay_with_torchs_own_outer_optimizer(scheme: str, delay: int, fragments: int) -> None:
    outer = OUTER_STEPS[scheme]
    results = train(outer, delay=delay, fragments=fragments)
    assert_equal_replay(results, expected(outer, "adamw", delay=delay, fragments=fragments))


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_rounds_with_a_warm_up_equal_a_replay(momentum: float) -> None:
    outer = OuterStep(0.7, momentum, 30)
    results = train(outer, delay=3, fragments=4)
    assert_equal_replay(results, expected(outer, "adamw", delay=3, fragments=4))


@pytest.mark.slow
@pytest.mark.cases("nesterov")
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_any_inner_optimizer_works(optimizer: str) -> None:
    outer = OUTER_STEPS["DiLoCo"]
    assert_equal_replay(train(outer, optimizer), expected(outer, optimizer))


@pytest.mark.slow
@pytest.mark.cases("1", "2")
@pytest.mark.parametrize("ranks", [1, 2, 3, 7])
def test_any_number_of_ranks_works(ranks: int) -> None:
    """A single replica also makes the outer step; with seven ranks, some own no byte of the smallest fragment."""
    outer = OUTER_STEPS["DiLoCo"]
    assert_equal_replay(
        train(outer, ranks=ranks, fragments=4, delay=2), expected(outer, "adamw", ranks, delay=2, fragments=4)
    )


@pytest.mark.slow
@pytest.mark.cases("16 bits-DiLoCo-0")
@pytest.mark.parametrize("delay", [0, 5])
@pytest.mark.parametrize("scheme", OUTER_STEPS)
@pytest.mark.parametrize(("wire_dtype", "rounding"), NARROW.values(), ids=NARROW)
def test_global_parameters_are_identical_on_all_ranks_with_a_narrow_wire(
    wire_dtype: torch.dtype, rounding: Any, scheme: str, delay: int
) -> None:
    outer = OUTER_STEPS[scheme]
    results = train(outer, delay=delay, fragments=4, wire_dtype=wire_dtype)
    rounded = expected(outer, "adamw", delay=delay, fragments=4, rounding=rounding)
    assert_equal_replay(results, rounded)
    unrounded = expected(outer, "adamw", delay=delay, fragments=4)[1]
    assert max(np.abs(rounded[1][name] - unrounded[name]).max() for name in SHAPES) > 1e-5, "nothing was rounded"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_global_parameters_are_identical_on_all_ranks_in_narrow_dtypes(dtype: torch.dtype) -> None:
    def body(rank: Rank) -> dict[str, Tensor]:
        generator = torch.Generator().manual_seed(rank.rank)
        parameter = nn.Parameter(torch.linspace(-3, 3, 200001).to(dtype))  # more than a chunk
        rounds = Rounds(
            rank.rank, 4, 2, OuterStep(0.7, 0.9), AllReduce(rank.links, rank.coordinator), lambda: {"p": parameter}
        )
        for _ in range(9):
            rounds.begin_step()
            with torch.no_grad():
                parameter.add_(torch.randn(parameter.shape, generator=generator).to(dtype), alpha=0.01)
            rounds.end_step()
        return {"global": rounds.global_parameters["p"].clone(), "replica": parameter.detach()}

    results = run_ranks(4, body)
    for result in results:
        assert torch.equal(result["global"], results[0]["global"])
        # all ranks have made one step since then, in addition to the global parameters
        assert (result["replica"].double() - result["global"].double()).abs().max() < 0.3
    assert not torch.equal(results[0]["replica"], results[1]["replica"])


@pytest.mark.slow
@pytest.mark.cases("None-20")
@pytest.mark.parametrize("saved_at", [16, 17, 19, 20, 23, 24])
@pytest.mark.parametrize("wire_dtype", [None, torch.bfloat16])
def test_a_resume_continues_with_exchanges_in_flight(saved_at: int, wire_dtype: torch.dtype | None) -> None:
    """Fragments are in flight at each of these steps: delay 5 in a period of 8, four fragments 2 steps apart."""

    def body(rank: Rank) -> Any:
        kwargs: dict[str, Any] = {"delay": 5, "fragments": 4, "wire_dtype": wire_dtype}
        unbroken = Training(rank, OUTER_STEPS["DiLoCo"], **kwargs)
        for _ in range(saved_at):
            unbroken.step()
        state = unbroken.state_dict()
        in_flight = len(state["rounds"]["in_flight"])
        torch.save(state, file := io.BytesIO())
        file.seek(0)
        state = torch.load(file, weights_only=True)
        for _ in range(40):
            unbroken.step()
        global_parameters = unbroken.global_parameters
        links_of_another_run(rank)
        resumed = Training(rank, OUTER_STEPS["DiLoCo"], **kwargs)
        resumed.load_state_dict(state)
        assert resumed.rounds.step == saved_at
        for _ in range(40):
            resumed.step()
        for name, value in unbroken.model.items():
            assert torch.equal(value, resumed.model[name])
            assert torch.equal(global_parameters[name], resumed.global_parameters[name])
        assert unbroken.rounds.stats.bytes_sent == resumed.rounds.stats.bytes_sent
        assert unbroken.rounds.stats.exchanges == resumed.rounds.stats.exchanges
        return in_flight

    assert set(run_ranks(RANKS, body)) <= {2, 3}


@pytest.mark.parametrize(("before", "after"), [(None, torch.int4), (torch.bfloat16, None), (torch.int4, torch.int8)])
def test_rounds_in_flight_are_applied_after_a_resume_with_another_wire_dtype(before: Any, after: Any) -> None:
    def body(rank: Rank) -> None:
        saved = Training(rank, OUTER_STEPS["DiLoCo"], delay=5, fragments=4, wire_dtype=before)
        for _ in range(PERIOD * 2):
            saved.step()
        state = copy.deepcopy(saved.state_dict())
        assert state["rounds"]["in_flight"]
        saved.rounds.finish()
        links_of_another_run(rank)
        resumed = Training(rank, OUTER_STEPS["DiLoCo"], period=4, wire_dtype=after)
        resumed.load_state_dict(state)
        resumed.rounds.finish()
        for name, value in saved.model.items():
            assert torch.equal(value, resumed.model[name])
            assert torch.equal(saved.global_parameters[name], resumed.global_parameters[name])

    run_ranks(2, body)


def test_continued_training_does_not_change_a_saved_state() -> None:
    """A saved state does not change when training continues. The learning-rate finder loads it again."""

    def body(rank: Rank) -> int:
        training = Training(rank, OUTER_STEPS["DiLoCo"], delay=5)
        for _ in range(PERIOD + 2):
            training.step()
        state = training.rounds.state_dict()
        kept = copy.deepcopy(state["in_flight"])
        training.rounds.load_state_dict(state)
        for _ in range(PERIOD):
            training.step()
        for before, after in zip(kept, state["in_flight"], strict=True):
            assert torch.equal(before["move"], after["move"])
        return len(kept)

    assert run_ranks(2, body) == [1, 1]


def test_training_continues_from_a_state_of_version_0_2() -> None:
    """Version 0.2 saved the pseudo-gradient and the mean of exchanges in flight, and the earlier outer state."""

    def body(rank: Rank) -> None:
        new, old = (Training(rank, OUTER_STEPS["DiLoCo"], optimizer="sgd", delay=5) for _ in range(2))
        for _ in range(PERIOD - 1):
            new.step()
        before = copy.deepcopy(new.state_dict()["rounds"]["outer"])
        at_snapshot = {name: p.detach().clone() for name, p in new.model.items()}
        new.step()
        state = new.state_dict()
        [in_flight] = state["rounds"]["in_flight"]
        pseudo_gradient = FlatBuffer.packed(
            {name: before["starts"][name] - p for name, p in at_snapshot.items()}
        ).storage
        older = {key: value for key, value in in_flight.items() if key != "move"} | {
            "drift": pseudo_gradient,
            "mean": pseudo_gradient,
        }
        stored = state["rounds"] | {"outer": before, "in_flight": [older]}
        old.load_state_dict(state | {"rounds": migrated(stored, nn.Module(), OUTER_STEPS["DiLoCo"].as_json())})
        new.rounds.finish()
        old.rounds.finish()
        for name, value in new.model.items():
            torch.testing.assert_close(old.model[name], value, rtol=0, atol=1e-12)
            torch.testing.assert_close(old.global_parameters[name], new.global_parameters[name], rtol=0, atol=1e-12)
            assert not torch.equal(new.global_parameters[name], before["starts"][name])

    run_ranks(1, body)


@pytest.mark.parametrize("delay", [0, 5])
def test_the_outer_step_is_made_in_the_background(monkeypatch: pytest.MonkeyPatch, delay: int) -> None:
    made_in: list[str] = []
    descend = Round.descend

    def making(round_: Round, *args: Any) -> None:
        made_in.append(threading.current_thread().name)
        descend(round_, *args)

    monkeypatch.setattr(Round, "descend", making)
    train(OUTER_STEPS["DiLoCo"], ranks=2, delay=delay)
    assert set(made_in) == {"all-reduce-0", "all-reduce-1"}
    assert len(made_in) == 2 * (STEPS // PERIOD)


def links_of_another_run(rank: Rank) -> None:
    rank.links.reset(generation=1)
