"""Both orders of step and mixing, against the formulas."""

import copy
import pickle

import numpy as np
import pytest
from helpers.thread_replicas import SHAPE, run_loops, updates

from lightning_gossip import (
    DiLoCo,
    DiLoCoStrategy,
    ElasticGossipStrategy,
    Gossip,
    GossipStrategy,
    LocalSGD,
    LocalSGDStrategy,
)

PERIOD = 3


def replay(steps, overlap, delay, alpha=0.5, outer_lr=1.0, outer_momentum=0.0, **_):
    """Two replicas. They move by ``2 * alpha`` of the way to the result of the outer step."""
    weights, shared, velocity, moves = np.zeros((2, *SHAPE)), 0, 0, {}
    for step in range(1, steps + 1):
        stepped = weights + updates(weights, step)
        if step % PERIOD == 0:
            snapshots = weights if overlap else stepped
            gradient = shared - snapshots.mean(0)
            velocity = outer_momentum * velocity + gradient
            shared = shared - outer_lr * (gradient + outer_momentum * velocity)
            moves[step + delay] = 2 * alpha * (shared - snapshots)
        weights = stepped + moves.get(step, 0)
    return weights


OUTER = {"outer_lr": 0.7, "outer_momentum": 0.9, "outer_warmup": 0, "wire_dtype": None}
KINDS = {
    "elastic": (Gossip, {"alpha": 0.3}),
    "pull": (Gossip, {"variant": "pull"}),
    "outer step": (Gossip, OUTER),
    "local sgd": (LocalSGD, {}),
    "diloco": (DiLoCo, OUTER),
}


@pytest.mark.parametrize(("delay", "overlaps"), [(0, False), (2, True)])
@pytest.mark.parametrize("name", KINDS)
def test_by_default_replicas_step_first_unless_there_is_a_delay(name, delay, overlaps):
    kind, options = KINDS[name]
    found = run_loops(2, lambda loop: loop.train(11), kind, period=PERIOD, delay=delay, **options)
    np.testing.assert_allclose(found, replay(11, overlaps, delay, **options), rtol=0, atol=1e-12)


@pytest.mark.parametrize(("overlap", "delay"), [(False, 0), (False, 2), (True, 0)])
@pytest.mark.parametrize("name", KINDS)
def test_replicas_follow_the_formula(name, overlap, delay):
    kind, options = KINDS[name]
    options = options | {"overlap": overlap, "delay": delay}
    found = run_loops(2, lambda loop: loop.train(11), kind, period=PERIOD, **options)
    np.testing.assert_allclose(found, replay(11, **options), rtol=0, atol=1e-12)


@pytest.mark.parametrize("options", [{}, {"wire_dtype": "int4"}, {"orthogonalize": True}], ids=str)
def test_replicas_are_identical_after_a_round(options):
    first, second = run_loops(2, lambda loop: loop.train(16), LocalSGD, period=8, overlap=False, **options)
    np.testing.assert_array_equal(first, second)


def test_a_round_sends_the_orthogonalized_update_of_all_its_steps():
    def body(loop):
        return loop.train(15), loop.train(1)

    plain, changed = (run_loops(2, body, LocalSGD, period=16, overlap=False, orthogonalize=on)[0] for on in (False, 3))
    np.testing.assert_array_equal(changed[0], plain[0])
    assert not np.allclose(changed[1], plain[1])


@pytest.mark.parametrize("kind", [Gossip, DiLoCo])
def test_a_resume_with_a_round_in_flight_is_exact(kind):
    def whole(loop):
        loop.train(6)
        return copy.deepcopy((loop.model.state_dict(), loop.replicas.state_dict())), loop.train(5)

    def resumed(loop):
        loop.model.load_state_dict(saved[loop.rank][0])
        loop.replicas.load_state_dict(saved[loop.rank][1])
        return loop.train(5)

    options = {"period": PERIOD, "delay": 1, "wire_dtype": "int4", "overlap": False}
    saved, expected = zip(*run_loops(2, whole, kind, **options), strict=True)
    np.testing.assert_array_equal(run_loops(2, resumed, kind, **options), expected)


@pytest.mark.parametrize("kind", [ElasticGossipStrategy, GossipStrategy, LocalSGDStrategy, DiLoCoStrategy])
def test_strategies_overlap_only_if_an_argument_asks_for_it(kind):
    own_pace = {"asynchronous": True} if kind in (ElasticGossipStrategy, GossipStrategy) else {"period": "auto"}
    assert kind().hyperparameters["overlap"] is False
    for options in ({"overlap": True}, {"period": 2, "delay": 1}, own_pace):
        assert pickle.loads(pickle.dumps(kind(**options))).hyperparameters["overlap"] is True


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        (GossipStrategy, {"overlap": 0}, "`overlap` must be one of None, True, False; got 0"),
        (LocalSGDStrategy, {"overlap": "no"}, "`overlap` must be one of None, True, False; got 'no'"),
        (ElasticGossipStrategy, {"overlap": False, "asynchronous": True}, "`overlap` must be True with `asynchronous"),
        (DiLoCoStrategy, {"overlap": False, "period": "auto"}, "`overlap` must be True with `period='auto'`"),
    ],
)
def test_bad_arguments_are_named(kind, options, message):
    with pytest.raises(ValueError, match=message):
        kind(**options)
