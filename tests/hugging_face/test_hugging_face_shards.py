"""How Hugging Face's Trainer divides its data: unequal accumulation, and streams that differ between processes."""

import os
import random
import signal
from collections import Counter
from functools import partial

import pytest
import torch
from helpers.forked_ranks import fork
from helpers.hugging_face_trainers import (
    AS_DDP,
    assert_equal,
    assert_same_change,
    made,
    mean_after_every_update,
    on,
    run_ranks,
    state_of,
    texts,
    trainer_of,
)
from torch.distributed import TCPStore

from lightning_gossip import LocalSGD, ReplicaCallback, RunStopped

pytestmark = pytest.mark.forks


class Stream(torch.utils.data.IterableDataset):
    """Gives each loader worker its part of the rows that ``order`` returns for an epoch."""

    def __init__(self, order):
        self.order, self.epoch = order, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        worker = torch.utils.data.get_worker_info()
        return iter(self.order(self.epoch)[slice(worker.id, None, worker.num_workers) if worker else slice(None)])


class SizedStream(Stream):
    def __len__(self):
        return len(self.order(0))


def numbered(rows):
    return [dict.fromkeys(("input_ids", "labels"), torch.tensor([k, 0])) for k in range(rows)]


def noting_rows(trainer):
    """Return a dict that gets the numbers of the rows of each batch, by step."""
    steps = {}

    def note(module, args, kwargs):
        if module.training:
            steps.setdefault(trainer.state.global_step, []).append(kwargs["input_ids"][:, 0].tolist())

    trainer.model.register_forward_pre_hook(note, with_kwargs=True)
    return steps


DATA = {
    "rows": (numbered(19), {}),
    "by length": (numbered(19), {"train_sampling_strategy": "group_by_length"}),
    "stream": (Stream(lambda epoch: numbered(19)), {"max_steps": 6}),
    "sized stream": (SizedStream(lambda epoch: numbered(19)), {}),
}


@pytest.mark.long
@pytest.mark.parametrize("independent", [False, True])
def test_unequal_accumulation_divides_the_rows_in_proportion(tmp_path, independent):
    """Of 19 rows, two steps take 8 each. The last one repeats some, and has single rows only where DDP has."""

    def body(rank):
        found = []
        for name, (rows, settings) in DATA.items():
            if name == "by length" and not hasattr(trainer_of(tmp_path).args, "train_sampling_strategy"):
                settings = {"group_by_length": True}
            events = []
            note = on(**dict.fromkeys(("on_evaluate", "on_save"), lambda state, *_, to=events: to.append(state.epoch)))
            callback = ReplicaCallback(LocalSGD, period=2, independent=independent)
            settings = settings | {"eval_strategy": "epoch", "save_strategy": "epoch", "num_train_epochs": 2}
            settings |= {"data": {"train_dataset": rows}, "gradient_accumulation_steps": (3, 1)[rank]}
            steps = noting_rows(trainer := trainer_of(tmp_path / name, callback, note, **settings))
            trainer.train()
            found.append((list(steps.values()), events))
        return found

    for name, (fast, events), (slow, same) in zip(DATA, *run_ranks(tmp_path, body), strict=True):
        last = 1 if "stream" in name else 2
        assert [list(map(len, step)) for step in fast] == [[2, 2, 2], [2, 2, 2], [last] * 3] * 2, name
        assert [list(map(len, step)) for step in slow] == [[2], [2], [last]] * 2, name
        assert events == same
        assert len(events) == 4
        for epoch in (slice(3), slice(3, 6)):
            assert {row for step in fast[epoch] + slow[epoch] for batch in step for row in batch} == set(range(19))


@pytest.mark.long
@pytest.mark.parametrize("workers", [0, 2])
def test_streams_end_on_the_same_step_with_unequal_batches_and_accumulation(tmp_path, workers):
    """A step has two turns of 2 · 2 + 3 rows. The stream, or each worker's part of it, ends with a short turn."""

    def body(rank):
        ends = []
        settings = {"dataloader_num_workers": workers, "save_strategy": "no"}
        settings |= {"gradient_accumulation_steps": (4, 2)[rank], "per_device_train_batch_size": (2, 3)[rank]}
        note = on(on_epoch_end=lambda state, *_: ends.append(state.global_step))
        callback = ReplicaCallback(LocalSGD, period=2, independent=True)
        data = {"train_dataset": Stream(lambda epoch: numbered(19))}
        seen = noting_rows(trainer := trainer_of(tmp_path, callback, note, data=data, max_steps=4, **settings))
        trainer.train()
        return ends, [row for step in range(2) for batch in seen[step] for row in batch]

    (ends, fast), (same, slow) = run_ranks(tmp_path, body)
    assert ends == same == [2, 4]
    assert set(fast + slow) == set(range(19))


@pytest.mark.long
@pytest.mark.parametrize("streams", [False, True])
def test_unequal_accumulation_makes_the_update_of_one_large_batch_and_resumes(tmp_path, streams):
    def body(rank):
        states = []
        common = AS_DDP | {
            "num_train_epochs": 2,
            "data": {"train_dataset": SizedStream(lambda _: texts())} if streams else {},
        }
        for folder in (None, str(tmp_path / "checkpoint-7")):
            own = {"save_strategy": "steps", "save_steps": 7, "gradient_accumulation_steps": (3, 1)[rank]}
            trainer = trainer_of(tmp_path, *mean_after_every_update(), **common | own)
            trainer.train(resume_from_checkpoint=folder)
            states.append(state_of(trainer.model))
        ddp = trainer_of(tmp_path, per_device_train_batch_size=4, **common)
        ddp.train()
        assert_equal(*states)
        assert_same_change(states[0], state_of(ddp.model), state_of(made()))

    run_ranks(tmp_path, body)


@pytest.mark.long
def test_rounds_by_the_clock_weigh_by_accumulation(tmp_path):
    def body(rank):
        samples = []

        def note(state, control, model):
            samples.append(callback.replicas._run.exchange._samples)

        callback = ReplicaCallback(LocalSGD, period="auto", independent=True)
        settings = {"max_steps": 2, "save_strategy": "no", "gradient_accumulation_steps": (3, 1)[rank]}
        trainer_of(tmp_path, callback, on(on_step_end=note), **settings).train()
        return samples[0]

    assert run_ranks(tmp_path, body) == [6, 2]


def test_unequal_accumulation_is_refused_with_collectives_in_each_batch(tmp_path):
    def body(rank):
        def make(**settings):
            settings |= {"gradient_accumulation_steps": (3, 1)[rank], "save_strategy": "no"}
            return trainer_of(tmp_path, ReplicaCallback(LocalSGD, period=2), **settings)

        with pytest.raises(ValueError, match=r"`include_num_input_tokens_seen` .* \[3, 1\].*`independent=True`"):
            make(include_num_input_tokens_seen=True).train()
        with pytest.raises(ValueError, match=r"`split_batches` needs equal batch sizes and accumulation"):
            make(accelerator_config={"split_batches": True}).train()
        trainer = make()  # as TRL's trainers do for their metrics
        trainer.model.register_forward_hook(lambda *_: (trainer.accelerator.gather_for_metrics(torch.ones(1)), None)[1])
        message = r"`accelerator.gather_for_metrics` .* \[3, 1\].*`independent=True`"
        # a slower rank hears of the other's error before it makes its own call
        with pytest.raises((ValueError, RunStopped), match=message) as refusal:
            trainer.train()
        return refusal.type

    assert ValueError in run_ranks(tmp_path, body)


@pytest.mark.long
@pytest.mark.faults
def test_a_process_joins_with_its_own_accumulation(tmp_path):
    """Rank 1 is killed, is refused with another accumulation, and then trains the rows that rank 0 leaves it."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def train(rank, accumulation, dies=False):
        def step(state, control, model):
            if dies and state.global_step == 4:
                os.kill(os.getpid(), signal.SIGKILL)

        def evaluated(state, control, model):
            if callback.replicas.gather(callback.replicas.given is not None) == [False, True]:
                returned.append(state.global_step)
            control.should_training_stop = len(returned) == 2

        torch.set_num_threads(1)
        returned = []
        place = {"store": TCPStore("127.0.0.1", store.port), "rank": rank, "world_size": 2, "min_replicas": 1}
        callback = ReplicaCallback(LocalSGD, period=2, **place)
        settings = {"max_steps": 100_000, "eval_strategy": "steps", "eval_steps": 10, "save_strategy": "no"}
        settings |= {"data": {"train_dataset": numbered(24)}, "gradient_accumulation_steps": accumulation}
        trainer = trainer_of(tmp_path, callback, on(on_step_end=step, on_evaluate=evaluated), **settings)
        steps = noting_rows(trainer)
        trainer.train()
        torch.save(steps, tmp_path / f"rank_{rank}.pt")

    def become(rank):
        if rank == 0:
            return train(0, 1)
        if not (first := os.fork()):
            train(1, 3, dies=True)
        os.waitpid(first, 0)
        if not (second := os.fork()):
            try:
                train(1, 2)
            except ValueError as error:
                (tmp_path / "message").write_text(str(error))
            finally:
                os._exit(0)
        os.waitpid(second, 0)
        return train(1, 3)

    assert fork(become, 2) == [0, 0]
    assert "`gradient_accumulation_steps=2`" in (tmp_path / "message").read_text()
    slow, fast = (torch.load(tmp_path / f"rank_{rank}.pt") for rank in range(2))
    assert max(slow) == max(fast)
    for epoch in range(-(-min(fast) // 3), max(fast) // 3):
        batches = [batch for step in range(3 * epoch, 3 * epoch + 3) for batch in slow[step] + fast[step]]
        assert Counter(row for batch in batches for row in batch) == Counter(range(24))


def shuffled(seed):
    return random.Random(seed).sample(numbered(32), 32)


def test_a_stream_that_shuffles_without_a_seed_trains_each_row_once(tmp_path):
    def body(rank):
        data = {"train_dataset": Stream(lambda epoch: shuffled(None))}
        trainer = trainer_of(tmp_path, ReplicaCallback(LocalSGD, period=2), data=data, max_steps=8, save_strategy="no")
        steps = noting_rows(trainer)
        trainer.train()
        return [row for batches in steps.values() for batch in batches for row in batch]

    first, second = run_ranks(tmp_path, body)
    assert sorted(first + second) == list(range(32))


ORDERS = {
    "alike": lambda rank, epoch: shuffled(epoch),
    "always": lambda rank, epoch: shuffled(rank),
    "in the second epoch": lambda rank, epoch: shuffled(rank * epoch),
    "after its beginning": lambda rank, epoch: numbered(32) + shuffled(rank) * 2,
}


@pytest.mark.cases("always-0-independent")
@pytest.mark.parametrize(
    ("order", "workers", "mode"),
    [
        *((order, 0, "independent") for order in ORDERS),
        *((order, 2, "independent") for order in ("alike", "always", "in the second epoch")),
        *((order, 0, "unequal sizes") for order in ("alike", "always")),
    ],
)
def test_processes_that_read_a_stream_themselves_raise_if_it_differs(tmp_path, order, workers, mode):
    def body(rank):
        callback = ReplicaCallback(LocalSGD, period=50, independent=mode == "independent")
        settings = {"max_steps": 18, "save_strategy": "no", "dataloader_num_workers": workers}
        if mode == "unequal sizes":
            settings["per_device_train_batch_size"] = (3, 1)[rank]
        data = {"train_dataset": Stream(partial(ORDERS[order], rank))}
        trainer = trainer_of(tmp_path, callback, data=data, **settings)
        if order == "alike":
            return trainer.train().global_step
        with pytest.raises((ValueError, RunStopped), match=r"other samples .* same seed") as refusal:
            trainer.train()
        return refusal.type

    assert (18 if order == "alike" else ValueError) in run_ranks(tmp_path, body)
