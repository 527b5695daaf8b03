"""What the emergency checkpoints of Hugging Face's Trainer contain, when they are loaded, and who gets to see them."""

from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from helpers.failing_fits import emergencies, preempt, spike
from helpers.hugging_face_trainers import on, trainer_of
from helpers.own_nodes import run_nodes

from lightning_gossip import DiLoCo, ReplicaCallback

pytestmark = [pytest.mark.forks, pytest.mark.faults, pytest.mark.long]


def train(folder, disks, fault=None, resume=None):
    def body(rank):
        began = {}

        def begin(state, *_):
            began.update(step=state.global_step, outer=callback.replicas.state_dict()["outer"])

        def after_step(state, *_):
            if fault and state.global_step == 7:
                torch.save(callback.replicas.state_dict()["outer"], "outer.pt")
                dist.barrier()
                fault()

        dist.init_process_group("gloo")
        callback, events = ReplicaCallback(DiLoCo, period=2), on(on_train_begin=begin, on_step_end=after_step)
        trainer_of("out", callback, events, max_steps=9, save_steps=4, save_total_limit=1).train(resume)
        return began

    return run_nodes(folder, disks, body)


def test_the_outer_state_reaches_a_new_node_and_the_folder_is_deleted_later(tmp_path):
    train(tmp_path, "ab", preempt)
    for rank in train(tmp_path, "cb", resume=True):
        torch.testing.assert_close(rank, {"step": 7, "outer": torch.load(tmp_path / "b/outer.pt")}, rtol=0, atol=0)
    assert emergencies(tmp_path / "b") == []


def test_after_an_exception_the_run_resumes_from_the_regular_checkpoint(tmp_path):
    train(tmp_path, "ab", spike)
    assert [rank["step"] for rank in train(tmp_path, "ab", resume=True)] == [4, 4]
    assert len(emergencies(tmp_path)) == 2


def test_push_to_hub_uploads_no_emergency_checkpoint_and_no_replica_file(tmp_path):
    import huggingface_hub
    import transformers.trainer

    def push(rank):
        dist.init_process_group("gloo")
        huggingface_hub.constants.HF_HUB_OFFLINE = True
        upload = huggingface_hub.HfApi.upload_folder = transformers.trainer.upload_folder = Mock()
        trainer = trainer_of("out")
        trainer.hub_model_id, trainer.create_model_card, trainer.push_in_progress = "user/model", Mock(), None
        trainer.push_to_hub()
        return upload.call_args.kwargs["ignore_patterns"]

    train(tmp_path, "ab", preempt)
    train(tmp_path, "b")
    [ignored], out = run_nodes(tmp_path, "b", push), tmp_path / "b/out"
    assert emergencies(out)
    assert list(out.glob("*kept-*"))
    in_folders = [str(path.relative_to(out)) for path in out.glob("*/**/*") if path.is_file()]
    assert list(huggingface_hub.utils.filter_repo_objects(in_folders, ignore_patterns=ignored)) == []
