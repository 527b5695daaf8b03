"""A replica of Hugging Face's Trainer becomes NaN between the last exchange and a checkpoint."""

import pytest
import torch
from helpers.hugging_face_trainers import assert_equal, on, run_ranks, state_of, trainer_of

import lightning_gossip

pytestmark = [pytest.mark.forks, pytest.mark.faults, pytest.mark.long]


def train(folder, nonfinite, faulty=None, resume=None, **options):
    def body(rank):
        def spoil(state, control, model):
            if (rank, state.global_step + 1) == (faulty, 4):
                model.transformer.wte.weight.grad.fill_(torch.nan)

        callback = lightning_gossip.ReplicaCallback(lightning_gossip.Gossip, period=8, nonfinite=nonfinite)
        trainer = trainer_of(folder / "run", callback, on(on_pre_optimizer_step=spoil), max_steps=6, save_steps=2)
        trainer.train(resume_from_checkpoint=resume)
        assert all(p.isfinite().all() for p in trainer.model.parameters())
        return state_of(trainer.model)

    return run_ranks(folder, body, **options)


def test_the_run_stops_and_resumes_from_the_last_good_checkpoint(tmp_path):
    errors = train(tmp_path, "error", faulty=1, expect_errors=True)
    assert all("the replica of rank 1 is not finite at step 4" in error for error in errors)
    assert [file.parent.name for file in tmp_path.glob("run/checkpoint-*/model.safetensors")] == ["checkpoint-2"]
    train(tmp_path, "error", resume=True)


@pytest.mark.parametrize("faulty", [0, 1])
def test_a_checkpoint_has_the_healed_replica(tmp_path, faulty):
    unbroken, _ = train(tmp_path, "heal", faulty)
    resumed, _ = train(tmp_path, "error", resume=str(tmp_path / "run/checkpoint-4"))
    assert_equal(resumed, unbroken)
