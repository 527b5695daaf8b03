"""Hugging Face's Trainer with accelerate's collectives, as under DDP, and with independent processes."""

import os
import signal
import sys
from contextlib import contextmanager
from functools import partial

import pytest
import torch
import torch.distributed as dist
from helpers.forked_ranks import fork
from helpers.hugging_face_trainers import (
    AS_DDP,
    assert_equal,
    assert_same_change,
    loss_of,
    made,
    mean_after_every_update,
    on,
    run_ranks,
    state_of,
    texts,
    trainer_of,
    transformers,
)
from helpers.waiting import TIMEOUT
from torch.distributed import TCPStore

from lightning_gossip import Gossip, LocalSGD, ReplicaCallback

pytestmark = pytest.mark.forks


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def unequal(rows=40):
    """Return rows of which every second pair has one label, and the others seven."""
    hidden = torch.arange(8) < 7
    return [
        text | {"labels": text["labels"].masked_fill(hidden, -100)} if k // 2 % 2 else text
        for k, text in enumerate(texts(rows))
    ]


def numbered(rows):
    return [{"input_ids": torch.tensor([k, 0]), "labels": torch.tensor([k, 0])} for k in range(rows)]


def seen_by(model):
    """Return a list that gets the numbers of the rows of each training batch."""
    batches = []

    def note(module, args, kwargs):
        if module.training:
            batches.append(kwargs["input_ids"][:, 0].tolist())

    model.register_forward_pre_hook(note, with_kwargs=True)
    return batches


@pytest.mark.long
def test_token_weights_counts_streams_and_collectives_of_callbacks_are_those_of_ddp(tmp_path):
    def train(situation, *callbacks):
        def tokens(state, control, model):
            control.should_training_stop |= state.num_input_tokens_seen >= 160

        def gathers(state, control, model):
            total = trainer.accelerator.reduce(torch.tensor(state.global_step * dist.get_rank()))
            control.should_training_stop |= bool(total >= 3)

        stream = {"train_dataset": Stream(unequal(23)), "eval_dataset": Stream(texts(7))}
        more, settings = {
            "weights": ([], {"data": {"train_dataset": unequal(16)}, "in_order": True}),
            "tokens": ([on(on_step_end=tokens)], {"include_num_input_tokens_seen": True}),
            "gather": ([on(on_step_end=gathers)], {}),
            "stream": ([], {"data": stream, "max_steps": 8, "eval_strategy": "steps", "eval_steps": 8}),
        }[situation]
        trainer = trainer_of(tmp_path, *callbacks, *more, num_train_epochs=1, **AS_DDP, **settings)
        trainer.train()
        losses = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
        return trainer.state.global_step, losses, state_of(trainer.model)

    def body(rank):
        for situation, expected_steps in {"weights": 4, "tokens": 5, "gather": 3, "stream": 8}.items():
            steps, losses, trained = train(situation, *mean_after_every_update())
            ddp_steps, ddp_losses, expected = train(situation)
            assert steps == ddp_steps == expected_steps, situation
            assert losses == pytest.approx(ddp_losses, rel=1e-5)
            assert_same_change(trained, expected, state_of(made()))

    run_ranks(tmp_path, body)


@contextmanager
def counted():
    """Count the collectives of torch's default process group."""
    group = dist.group.WORLD
    start = group._get_sequence_number_for_group()
    yield lambda: group._get_sequence_number_for_group() - start


def test_collectives_of_a_step(tmp_path):
    """The one collective is the Trainer's count of labels. Independent processes send no batch of a stream."""

    def body(rank):
        found = []
        for independent in (False, True):
            with counted() as count:
                counts = []
                note = on(on_step_end=lambda *_, counts=counts, count=count: counts.append(count()))
                callback = ReplicaCallback(LocalSGD, period=50, independent=independent)
                data = {"train_dataset": Stream(texts()) if independent else texts()}
                trainer_of(tmp_path, callback, note, data=data, max_steps=6, save_strategy="no").train()
            found.append(counts[5] - counts[4])
        return found

    assert run_ranks(tmp_path, body) == [[1, 0], [1, 0]]


@pytest.mark.long
def test_unequal_batch_sizes_divide_the_rows_in_proportion(tmp_path):
    def body(rank):
        found = []
        for independent in (False, True):
            for rows, settings in ((numbered(18), {"num_train_epochs": 2}), (Stream(numbered(18)), {"max_steps": 10})):
                batches = seen_by(model := made())
                sizes = dict.fromkeys(("per_device_train_batch_size", "per_device_eval_batch_size"), (3, 1)[rank])
                callback = ReplicaCallback(LocalSGD, period=2, independent=independent)
                settings |= {"eval_strategy": "epoch", "save_strategy": "no", "data": {"train_dataset": rows}}
                trainer_of(tmp_path, callback, model=model, **sizes, **settings).train()
                found.append(batches)
        return found

    for fast, slow in zip(*run_ranks(tmp_path, body), strict=True):
        assert [list(map(len, fast)), list(map(len, slow))] == [[3, 3, 3, 3, 1] * 2, [1] * 10]
        for epoch in (slice(5), slice(5, 10)):
            assert sorted(row for batch in fast[epoch] + slow[epoch] for row in batch) == list(range(18))


@pytest.mark.long
def test_a_resume_with_other_sizes_of_the_same_sum_trains_the_rows_that_are_left(tmp_path):
    def body(rank):
        found = []
        for sizes, folder in (((2, 2), None), ((3, 1), str(tmp_path / "checkpoint-2"))):
            found.append(seen_by(model := made()))
            settings = {"save_steps": 2, "num_train_epochs": 1, "per_device_train_batch_size": sizes[rank]}
            callback, data = ReplicaCallback(LocalSGD, period="auto"), {"train_dataset": numbered(20)}
            trainer_of(tmp_path, callback, model=model, data=data, **settings).train(resume_from_checkpoint=folder)
        return found[0][:2] + found[1]

    fast, slow = run_ranks(tmp_path, body)
    assert [list(map(len, fast)), list(map(len, slow))] == [[2, 2, 3, 3, 3], [2, 2, 1, 1, 1]]
    assert sorted(row for batch in fast + slow for row in batch) == list(range(20))


@pytest.mark.long
def test_unequal_batch_sizes_make_the_update_of_one_large_batch_and_resume(tmp_path):
    def body(rank):
        states = []
        for folder in (None, str(tmp_path / "checkpoint-7")):
            settings = AS_DDP | {"save_strategy": "steps", "save_steps": 7, "per_device_train_batch_size": (6, 2)[rank]}
            trainer = trainer_of(tmp_path, *mean_after_every_update(), num_train_epochs=2, **settings)
            trainer.train(resume_from_checkpoint=folder)
            states.append(state_of(trainer.model))
        ddp = trainer_of(tmp_path, per_device_train_batch_size=4, num_train_epochs=2, **AS_DDP)
        ddp.train()
        assert_equal(*states)
        assert_same_change(states[0], state_of(ddp.model), state_of(made()))

    run_ranks(tmp_path, body)


def test_settings_that_give_other_steps_are_refused(tmp_path):
    def body(rank):
        with pytest.raises(ValueError, match="`max_steps` is 1 on rank 0 but 2 on rank 1"):
            trainer_of(tmp_path, ReplicaCallback(Gossip), max_steps=1 + rank).train()
        with pytest.raises(ValueError, match=r"`len\(train_dataset\)` is 8 on rank 0 but 12 on rank 1"):
            trainer_of(tmp_path, ReplicaCallback(Gossip), data={"train_dataset": texts(8 + 4 * rank)}).train()

    run_ranks(tmp_path, body)


def test_a_machine_without_a_gpu_needs_no_use_cpu(tmp_path):
    if torch.accelerator.is_available():
        pytest.skip("this node has a GPU")

    def body(rank):
        batches = seen_by(model := made())
        settings = {"data": {"train_dataset": numbered(12)}, "num_train_epochs": 1, "save_strategy": "no"}
        trainer_of(tmp_path, ReplicaCallback(LocalSGD, period=2), model=model, use_cpu=False, **settings).train()
        return [row for batch in batches for row in batch]

    one, other = run_ranks(tmp_path, body)
    assert sorted(one + other) == list(range(12))


@pytest.mark.long
def test_on_save_sees_the_model_of_the_checkpoint(tmp_path):
    def body(rank):
        losses = {}
        export = on(on_save=lambda state, control, model: losses.update({state.global_step: loss_of(model)}))
        trainer_of(tmp_path, ReplicaCallback(LocalSGD, period=50), export, max_steps=5, save_steps=3).train()
        return losses[3]

    losses = run_ranks(tmp_path, body)
    saved = transformers.GPT2LMHeadModel.from_pretrained(tmp_path / "checkpoint-3")
    assert losses == pytest.approx([loss_of(saved)] * 2, rel=1e-6)


@pytest.mark.long
def test_decisions_of_independent_processes_fall_on_the_same_steps(tmp_path):
    """Both ask for an evaluation at step 3. Then rank 1 alone asks for one, and rank 0 alone for a save and the end."""

    def body(rank):
        evaluated, saved = [], []

        def decide(state, control, model):
            control.should_evaluate |= state.global_step == 3 or (rank, state.global_step) == (1, 5)
            if rank == 0 and len(evaluated) == 2:
                control.should_save = control.should_training_stop = True

        events = on(
            on_step_end=decide,
            on_evaluate=lambda state, *_: evaluated.append(state.global_step),
            on_save=lambda state, *_: saved.append(state.global_step),
        )
        callback = ReplicaCallback(LocalSGD, period=4, independent=True)
        trainer = trainer_of(tmp_path, callback, events, max_steps=100_000, save_strategy="no")
        trainer.train()
        return (evaluated, saved, trainer.state.global_step), state_of(trainer.model)

    (steps, one), (same, other) = run_ranks(tmp_path, body)
    assert steps == same
    (first, second), saved, end = steps
    assert first == 3
    assert 5 <= second < end < 100_000
    assert saved[-1] == end
    assert_equal(one, other)


def terminated(trainer, at):
    """Let this process get SIGTERM in the middle of a step, and save without the usual three seconds of waiting."""
    for callback in trainer.callback_handler.callbacks:
        if hasattr(callback, "jit_manager"):
            callback.jit_manager.kill_wait = 0
    send = on(on_pre_optimizer_step=lambda state, *_: state.global_step == at and signal.raise_signal(signal.SIGTERM))
    trainer.add_callback(send)
    return trainer


@pytest.mark.long
@pytest.mark.faults
def test_sigterm_saves_one_checkpoint_that_resumes_exactly(tmp_path):
    def body(rank):
        def trainer(**settings):
            callback = ReplicaCallback(LocalSGD, period=3, independent=independent)
            settings |= {"max_steps": 12, "save_strategy": "no", "gradient_accumulation_steps": 2}
            return trainer_of(tmp_path / str(independent), callback, model=made(dropout=0.1), **settings)

        for independent in (False, True):
            (unbroken := trainer()).train()
            terminated(trainer(enable_jit_checkpoint=True), at=4 if independent else 4 + rank).train()
            dist.barrier()
            assert [path.name for path in (tmp_path / str(independent)).iterdir()] == ["checkpoint-5"]
            (resumed := trainer()).train(resume_from_checkpoint=True)
            assert_equal(state_of(resumed.model), state_of(unbroken.model))

    run_ranks(tmp_path, body)


@pytest.mark.long
def test_saves_that_are_asked_for_after_a_log_or_an_evaluation_fall_on_the_same_steps(tmp_path):
    """Both ask after the evaluation at step 3, and rank 1 alone after its log at step 4."""

    def body(rank):
        saved, trainers = [], []

        def ask(step, ranks, state, control, model):
            control.should_save |= state.global_step == step and rank in ranks

        def note(state, control, model):
            saved.append(state.global_step)
            control.should_training_stop = len(saved) == 2
            trainers[0].log({"saved": 1})

        events = on(on_evaluate=partial(ask, 3, (0, 1)), on_log=partial(ask, 4, (1,)), on_save=note)
        again = on(on_log=partial(ask, 3, (0, 1)))  # also within that save
        settings = {"save_strategy": "no", "eval_strategy": "steps", "eval_steps": 3, "logging_steps": 1}
        callback = ReplicaCallback(LocalSGD, period=4, independent=True, timeout=TIMEOUT)
        trainers.append(trainer_of(tmp_path, callback, events, again, max_steps=100_000, **settings))
        trainers[0].train()
        return saved

    saved, same = run_ranks(tmp_path, body)
    assert saved == same
    assert saved[0] == 3 < saved[1]


@pytest.mark.faults
@pytest.mark.long
def test_sigterm_to_one_process_leaves_the_other_training(tmp_path):
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def become(rank):
        torch.set_num_threads(1)
        os.environ.pop("WORLD_SIZE", None)

        def until_alone(state, control, model):
            control.should_training_stop |= callback.replicas.members == (1,)

        place = {"store": TCPStore("127.0.0.1", store.port), "rank": rank, "world_size": 2, "min_replicas": 1}
        callback = ReplicaCallback(LocalSGD, period=2, **place)
        settings = {"max_steps": 100_000, "save_strategy": "no", "eval_strategy": "steps", "eval_steps": 10}
        trainer = trainer_of(tmp_path, callback, on(on_evaluate=until_alone), enable_jit_checkpoint=True, **settings)
        terminated(trainer, at=-1 if rank else 2).train()
        [saved] = tmp_path.glob("checkpoint-*/trainer_state.json")
        sys.exit(trainer.state.global_step <= int(saved.parent.name.split("-")[1]))

    assert fork(become, 2) == [128 + signal.SIGTERM, 0]


def test_an_untested_version_of_transformers_gets_a_warning(monkeypatch):
    for version in ("5.26.0", "6.0.0"):
        monkeypatch.setattr("lightning_gossip.host.versions.version", {"transformers": version}.get)
        with pytest.warns(UserWarning, match=f"tested with transformers 5.27, but transformers {version} is"):
            ReplicaCallback(LocalSGD)
