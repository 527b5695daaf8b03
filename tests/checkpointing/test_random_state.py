"""A rank continues the random numbers of its GPU, whichever GPU it has after a resume."""

import pytest
import torch

from lightning_gossip.checkpointing.random_state import restore_rng_state, rng_state


@pytest.fixture
def machine(monkeypatch):
    """Return a function that gives this process GPUs, and returns the states of their generators."""

    def with_gpus(count, own, first_state):
        states = [torch.tensor([first_state + index]) for index in range(count)]

        def set_state(state, device="cuda"):
            states[own if device == "cuda" else device] = state

        faked = {
            "is_available": lambda: count > 0,
            "device_count": lambda: count,
            "current_device": lambda: range(count)[own],
            "get_rng_state_all": lambda: list(states),
            "set_rng_state_all": lambda given: list(map(set_state, given, range(len(given)), strict=True)),
            "set_rng_state": set_state,
        }
        for name, function in faked.items():
            monkeypatch.setattr(torch.cuda, name, function)
        return states

    return with_gpus


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ((1, 0), (4, 3), [0, 1, 2, 10]),
        ((4, 3), (1, 0), [13]),
        ((2, 0), (2, 1), [10, 10]),
        ((2, 1), (2, 1), [10, 11]),
        ((0, 0), (2, 1), [0, 1]),
        ((2, 1), (0, 0), []),
    ],
    ids=["more", "fewer", "another one", "the same", "from the CPU", "to the CPU"],
)
def test_the_generator_follows_the_rank_to_its_gpu(machine, before, after, expected):
    machine(*before, first_state=10)
    saved, drawn = rng_state(), torch.rand(3)
    states = machine(*after, first_state=0)
    restore_rng_state(saved)
    assert list(map(int, states)) == expected
    assert torch.equal(torch.rand(3), drawn)


@pytest.mark.parametrize(("count", "expected"), [(2, [10, 11]), (3, [0, 1, 2])])
def test_a_state_of_earlier_releases_needs_the_same_number_of_gpus(machine, count, expected):
    machine(2, 1, first_state=10)
    saved = {name: value for name, value in rng_state().items() if name in ("python", "torch", "cuda", "numpy")}
    states = machine(count, 1, first_state=0)
    restore_rng_state(saved)
    assert list(map(int, states)) == expected
