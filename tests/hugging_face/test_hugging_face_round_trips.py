"""Independent processes of Hugging Face's Trainer wait for few round trips, and for none in a step."""

import pytest
from helpers.hugging_face_trainers import on, run_ranks, texts, trainer_of
from helpers.round_trips import RoundTrips, longest

import lightning_gossip

pytestmark = pytest.mark.forks

BOUNDS = {"start": 20, "steps": 0, "evaluation": 15, "checkpoint": 20}


@pytest.mark.cases("fixed")
@pytest.mark.parametrize("min_replicas", [None, 1], ids=["fixed", "elastic"])
def test_a_training_takes_few_round_trips(tmp_path, monkeypatch, min_replicas):
    trips = RoundTrips(monkeypatch)

    def body(rank):
        found = {phase: [] for phase in BOUNDS}

        def ends(phase):
            # with `min_replicas`, the first step publishes the start for processes that join later
            return lambda state, *_: found[phase if state.global_step > 1 else "start"].extend(trips.take())

        trips.take()
        options = {"period": "auto", "independent": True, "min_replicas": min_replicas}
        callback = lightning_gossip.ReplicaCallback(lightning_gossip.LocalSGD, **options)
        phases = {"step_end": "steps", "evaluate": "evaluation", "save": "checkpoint"}
        counting = on(**{f"on_{event}": ends(phase) for event, phase in phases.items()})
        settings = {"num_train_epochs": 1, "eval_strategy": "epoch", "save_strategy": "epoch", "logging_steps": 5}
        trainer_of(tmp_path / "out", callback, counting, data={"train_dataset": texts(80)}, **settings).train()
        return found

    found = run_ranks(tmp_path, body)
    for phase, most in BOUNDS.items():
        assert len(longest(found, phase)) <= most * (2 if min_replicas else 1), (phase, longest(found, phase))
