"""Checkpoints of Hugging Face's Trainer. A folder for each process stands for a disk of its own."""

import os
import shutil
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from helpers.forked_ranks import fork
from helpers.hugging_face_trainers import assert_equal, loss_of, made, on, run_ranks, state_of, trainer_of, transformers

from lightning_gossip import DiLoCo, LocalSGD, ReplicaCallback
from lightning_gossip.checkpointing.disk import KEY

pytestmark = pytest.mark.forks


def trained(folder, resume=None, *callbacks, options=None, **settings):
    callback = ReplicaCallback(DiLoCo, period=3, delay=2, outer_warmup=0, **options or {})
    settings = {"max_steps": 9, "save_steps": 2} | settings
    trainer = trainer_of(folder, callback, *callbacks, model=made(dropout=0.1), **settings)
    trainer.train(resume_from_checkpoint=resume)
    if dist.is_initialized():
        dist.barrier()
    return state_of(trainer.model)


def names_in(folder):
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.long
def test_own_disks_keep_the_limit_and_resume_exactly(tmp_path):
    def body(rank):
        disk = tmp_path / str(rank)
        unbroken = trained(disk, save_total_limit=2)
        assert names_in(disk) == ["checkpoint-8", "checkpoint-9"]
        assert [path.name for path in (disk / "checkpoint-8").rglob("rank_*.pt")] == [f"rank_{rank}.pt"]
        if rank == 0:  # as if it had been killed in that save
            (disk / "checkpoint-9" / "trainer_state.json").write_text("{")
            index = torch.load(disk / "checkpoint-8" / "replicas.pt")
            index[KEY]["ranks"].reverse()  # the order of the members after rank 0 has rejoined
            torch.save(index, disk / "checkpoint-8" / "replicas.pt")
        steps = []
        assert_equal(trained(disk, True, on(on_step_end=lambda state, *_: steps.append(state.global_step))), unbroken)
        assert steps == [9]

    run_ranks(tmp_path, body)


@pytest.mark.long
def test_a_machine_with_an_empty_disk_resumes_exactly(tmp_path):
    """It may be rank 0: the other one has written the checkpoints if rank 0 was lost."""

    def body(rank):
        unbroken = trained(tmp_path / "all", save_steps=5)
        for empty in (0, 1):
            disk = tmp_path / ("empty" + str(rank) if rank == empty else "all")
            assert_equal(trained(disk, str(disk / "checkpoint-5"), save_strategy="no"), unbroken)
        with pytest.raises(ValueError, match="No process has a complete checkpoint in"):
            trained(tmp_path / "none", True)

    run_ranks(tmp_path, body)


@pytest.mark.long
def test_a_truncated_replica_file_gets_a_warning_and_all_resume_from_the_consensus_model(tmp_path):
    def body(rank):
        folder = tmp_path / str(rank) / "checkpoint-5"
        trained(folder.parent, save_steps=5)
        if rank == 1:
            [file] = folder.rglob("rank_1.pt")
            os.truncate(file, file.stat().st_size // 2)
        began = []
        note = on(on_train_begin=lambda state, control, model: began.extend([state.global_step, loss_of(model)]))
        with pytest.warns(UserWarning, match=r"from the consensus model .* not from replicas: .*rank_1\.pt"):
            trained(folder.parent, str(folder), note, save_strategy="no")
        return began

    began = run_ranks(tmp_path, body)
    saved = transformers.GPT2LMHeadModel.from_pretrained(tmp_path / "0" / "checkpoint-5")
    assert began == [[5, pytest.approx(loss_of(saved), rel=1e-6)]] * 2


@pytest.mark.long
def test_save_on_each_node_with_a_store_has_one_writer_on_each_disk(tmp_path):
    stores = [dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False) for _ in range(2)]

    def become(rank):
        torch.set_num_threads(1)
        writes, states = [], []
        save = transformers.GPT2LMHeadModel.save_pretrained
        transformers.GPT2LMHeadModel.save_pretrained = lambda *args, **kwargs: writes.append(save(*args, **kwargs))
        disk = tmp_path / ("one", "two", "two")[rank]
        for store, resume in zip(stores, (None, str(disk / "checkpoint-5")), strict=True):
            place = {"store": dist.TCPStore("127.0.0.1", store.port), "rank": rank, "world_size": 3, "min_replicas": 3}
            states.append(trained(disk, resume, options=place, save_steps=5, save_on_each_node=True))
        assert_equal(*states)
        assert len(writes) == (3, 3, 0)[rank]

    assert fork(become, 3) == [0, 0, 0]
    assert names_in(tmp_path / "two") == ["checkpoint-5", "checkpoint-9"]


def steps_of(folder, resume=True, **settings):
    """Return the model at the end of a training that resumes, and the step from which it does."""
    began = []
    note = on(on_train_begin=lambda state, *_: began.append(state.global_step))
    return trained(folder, resume, note, **settings), began[0]


@pytest.mark.long
def test_a_writer_that_was_killed_never_gets_the_optimizer_of_another(tmp_path):
    settings = {"options": {"independent": True}, "save_on_each_node": True, "save_steps": 5}

    def body(rank):
        unbroken = trained(disk := tmp_path / str(rank), **settings)
        if rank == 1:
            (disk / "checkpoint-9" / "trainer_state.json").unlink()
        for folder in (disk / "checkpoint-9", tmp_path / str(1 - rank) / "checkpoint-5"):  # then with swapped ranks
            with pytest.warns(UserWarning, match="not from replicas: a process lacks the optimizer that it has saved"):
                trained(disk, str(folder), **settings, save_strategy="no", max_steps=10)
        resumed, step = steps_of(disk, **settings)
        assert step == 5
        assert_equal(resumed, unbroken)

    run_ranks(tmp_path, body)


@pytest.mark.long
def test_rank_0_decides_on_the_checkpoint_and_its_limit_and_may_rename_it(tmp_path):
    def body(rank):
        disk, limit = tmp_path / str(rank), (2, None)[rank]
        unbroken = trained(disk, save_total_limit=limit)
        assert names_in(disk) == ["checkpoint-8", "checkpoint-9"]
        if rank == 0:
            (disk / "checkpoint-8").rename(disk / "keep")
        for _ in range(2):
            assert_equal(trained(disk, str(disk / "keep"), save_total_limit=limit), unbroken)
        if rank == 1:  # of an earlier training
            shutil.copytree(tmp_path / "0" / "checkpoint-9", disk / "checkpoint-1000")
            (disk / "checkpoint-1000" / "trainer_state.json").write_text('{"global_step": 1000}')
        with pytest.warns(UserWarning, match="not from checkpoint-1000 of rank 1") if rank else nullcontext():
            assert steps_of(disk, max_steps=10, save_strategy="no")[1] == 9

    run_ranks(tmp_path, body)


@pytest.mark.long
def test_a_checkpoint_is_incomplete_while_it_is_overwritten_and_keeps_tensors_of_one_rank(tmp_path):
    def body(rank):
        complete, ends = [], []
        for resume in (None, str(tmp_path / "checkpoint-2")):
            model = made()
            model._ddp_params_and_buffers_to_ignore = ["transformer.ln_f.bias"]
            trainer = trainer_of(tmp_path, ReplicaCallback(LocalSGD, period=3), model=model, max_steps=4, save_steps=2)

            def save_optimizer(folder, own=trainer._save_optimizer_and_scheduler):
                complete.append(Path(folder, "trainer_state.json").exists())
                dist.barrier()
                own(folder)

            trainer._save_optimizer_and_scheduler = save_optimizer
            trainer.train(resume_from_checkpoint=resume)
            ends.append(state_of(model))
        assert complete == [False] * 3
        assert_equal(*ends)

    run_ranks(tmp_path, body)


@pytest.mark.long
def test_the_best_model_comes_from_the_disk_that_has_it(tmp_path):
    """As if rank 1 had written it while rank 0 was lost."""

    def body(rank):
        def move(state, control, model):
            if rank == 0 and state.global_step == 6:
                for file in filter(Path.is_file, Path(state.best_model_checkpoint).iterdir()):
                    file.rename(tmp_path / "1" / file.parent.name / file.name)
            dist.barrier()

        settings = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "max_steps": 6}
        settings |= {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
        trainer = trainer_of(tmp_path / str(rank), ReplicaCallback(LocalSGD, period=3), on(on_save=move), **settings)
        trainer.train()
        assert trainer.state.best_global_step == 2
        assert loss_of(trainer.model) == pytest.approx(trainer.state.best_metric, rel=1e-6)

    run_ranks(tmp_path, body)


@pytest.fixture
def stored(monkeypatch):
    """Return the program that has written the stored checkpoints."""
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "compatibility")
    return import_module("write_hugging_face")


def test_a_stored_checkpoint_of_version_0_3_resumes(tmp_path, stored):
    """Each rank begins with exactly what its files have.

    The end cannot be compared. AdamW amplifies the rounding in the bias of the keys, whose gradient is only noise, and
    dropout draws other masks on other processors.
    """
    from write_examples import tensors_in

    shutil.unpack_archive(stored.STORED / "hugging_face_dfcd5c7.zip", tmp_path)
    folder = tmp_path / "checkpoint-7"

    def body(rank):
        saved = torch.load(folder / f"replica_{rank}_of_2.pt")
        progress = saved["progress"] or {part: torch.load(folder / f"{part}.pt") for part in ("optimizer", "scheduler")}
        random_state = torch.load(folder / f"rng_state_{rank}.pth", weights_only=False)
        steps = []

        def compare(state, control, model):
            if not steps:
                parts = {"module": model, "optimizer": trainer.optimizer, "replicas": callback.replicas}
                found = dict(tensors_in({name: part.state_dict() for name, part in parts.items()}))
                expected = dict(tensors_in({name: (saved | progress)[name] for name in parts}))
                assert_equal({place: found[place] for place in expected}, expected)
                assert trainer.lr_scheduler.get_last_lr() == progress["scheduler"]["_last_lr"]
                assert torch.equal(torch.get_rng_state(), random_state["cpu"])
            steps.append(state.global_step)

        callback = ReplicaCallback(DiLoCo, **stored.ROUNDS)
        trainer = stored.gpt2(tmp_path, rank, callback, on(on_step_begin=compare))
        trainer.train(resume_from_checkpoint=str(folder))
        assert steps == list(range(7, 20))
        return state_of(trainer.model)

    assert_equal(*stored.run_processes(tmp_path, 2, body))


@pytest.mark.parametrize("version", ["6b72598", "83a04ab", "fc192f1"])
def test_a_stored_checkpoint_with_an_index_of_replicas_ends_with_the_stored_model(tmp_path, stored, version):
    shutil.unpack_archive(stored.STORED / f"hugging_face_{version}.zip", tmp_path)
    for ended in stored.train(tmp_path, tmp_path / "checkpoint-7"):
        assert_equal(ended, torch.load(tmp_path / "end.pt"))


@pytest.mark.long
@pytest.mark.parametrize("independent", [False, True])
def test_rounds_by_the_clock_save_and_resume(tmp_path, independent):
    """The clock chooses other steps each time, so only the start of the resumed training is compared."""

    def body(rank):
        replicas, rounds = [], []

        def note(state, control, model):
            if state.global_step == 100:
                replicas.append(state_of(model))
            rounds[:] = callback.replicas.record

        for resume in (None, str(tmp_path / "checkpoint-100")):
            callback = ReplicaCallback(LocalSGD, period="auto", independent=independent)
            settings = {"max_steps": 200, "save_steps": 100, "per_device_train_batch_size": (3, 1)[rank]}
            trainer = trainer_of(tmp_path, callback, on(on_train_begin=note, on_step_end=note), **settings)
            trainer.train(resume_from_checkpoint=resume)
            dist.barrier()
        assert_equal(*replicas)
        assert rounds[0]["samples"][0] % 3 == 0
        return state_of(trainer.model)

    assert_equal(*run_ranks(tmp_path, body))
