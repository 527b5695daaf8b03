"""A resumed epoch trains the batches that the uninterrupted run trains, and loads no others that it can skip."""

import time
from collections import Counter
from datetime import timedelta
from functools import partial
from itertools import product

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities import CombinedLoader
from torch.distributed import get_rank
from torch.utils._pytree import tree_map_only
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    Sampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
    get_worker_info,
)
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader import sampler as torchdata

pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:Checkpoint directory")]

SAMPLES = 24
LOADED = Counter()
"""The number of samples that this process has loaded, by dataset."""


class Indexed:
    def __init__(self, length=SAMPLES):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        LOADED[self.length] += 1
        return index


class Stream(IterableDataset):
    def __iter__(self):
        yield from torch.randperm(SAMPLES // 2).tolist()

    def __len__(self):
        return SAMPLES // 2


class StatefulStream(IterableDataset):
    """Has no length, so Lightning fetches a batch ahead. Its state is an object that it goes on changing."""

    def __init__(self):
        self.left = []

    def __iter__(self):
        self.left = self.left or list(range(SAMPLES // 2))
        while self.left:
            yield self.left.pop()

    def state_dict(self):
        return {"left": list(self.left) if get_worker_info() else self.left}  # torchdata needs a copy from a worker

    def load_state_dict(self, state):
        self.left = list(state["left"])


class Eager(Sampler):
    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return iter(torch.randperm(SAMPLES).tolist())


class Records(Linear):
    has_own_data = True

    def __init__(self, data, estimates=False):
        super().__init__()
        self.data, self.estimates = data, estimates

    def train_dataloader(self):
        return self.data()

    def configure_optimizers(self):
        if self.estimates:
            assert self.trainer.estimated_stepping_batches
        return super().configure_optimizers()

    def on_train_start(self):
        torch.rand(1)

    def training_step(self, batch, batch_idx):
        samples = tree_map_only(torch.Tensor, torch.Tensor.tolist, batch)
        recorded(self).setdefault("batches", []).append((self.current_epoch, batch_idx, samples))
        recorded(self).setdefault("loaded", dict(LOADED))
        return self.layer.weight.sum() * torch.rand(())


def train(folder, module, path=None, strategy=None, **options):
    torch.manual_seed(0)
    saver = ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)
    options = {"max_epochs": 3, "enable_checkpointing": True, "callbacks": [saver], "ckpt_path": path} | options
    return fit(folder, module, strategy or strategy_of("local sgd"), **options)


def check_resumes(folder, module, epoch, batches, **options):
    """Resume after ``batches`` of ``epoch``, and again a step later; return what the first resumed ranks recorded."""
    whole = train(folder / "0", module, **options)
    step = [batch[:2] for batch in whole[0]["batches"]].index((epoch, batches))
    runs = []
    for number in range(2):
        path = folder / str(number) / f"step={step + number}.ckpt"
        runs.append(train(folder / str(number + 1), module, path, **options))
        assert [rank["batches"] for rank in runs[-1]] == [rank["batches"][step + number :] for rank in whole]
    return runs[0]


SAMPLERS = {
    "sequential": lambda: None,
    "random": lambda: RandomSampler(range(SAMPLES)),
    "subset": lambda: SubsetRandomSampler(range(SAMPLES)),
    "weighted": lambda: WeightedRandomSampler(range(1, SAMPLES + 1), SAMPLES),
    "generator": lambda: SubsetRandomSampler(range(SAMPLES), torch.Generator().manual_seed(1)),
    "eager": Eager,
    "torchdata random": lambda: torchdata.RandomSampler(range(SAMPLES)),
    "torchdata distributed": lambda: torchdata.StatefulDistributedSampler(range(SAMPLES)),
}
LOADERS = {"plain": DataLoader, "stateful": StatefulDataLoader}
FORKS = {"num_workers": 1, "multiprocessing_context": "fork"}
WORKERS = {"none": {}, "workers": FORKS, "persistent": FORKS | {"persistent_workers": True}}


@pytest.mark.cases("plain-torchdata distributed-none-shards", "plain-subset-persistent-shards")
@pytest.mark.parametrize("shards", ["shards", "whole"])
@pytest.mark.parametrize("workers", WORKERS)
@pytest.mark.parametrize(("loader", "sampler"), list(product(LOADERS, SAMPLERS)))
def test_each_loader_continues_its_epoch(tmp_path, loader, sampler, workers, shards):
    module = Records(lambda: LOADERS[loader](Indexed(), batch_size=2, sampler=SAMPLERS[sampler](), **WORKERS[workers]))
    check_resumes(tmp_path, module, 1, 3, use_distributed_sampler=shards == "shards")


@pytest.mark.long
@pytest.mark.parametrize(("epoch", "estimates"), list(product([0, 1], [False, True])))
def test_persistent_workers_that_have_started_before_the_epoch(tmp_path, epoch, estimates):
    loader = DataLoader(Indexed(), batch_size=2, sampler=SAMPLERS["subset"](), **WORKERS["persistent"])
    check_resumes(tmp_path, Records(lambda: loader, estimates), epoch, 3, use_distributed_sampler=False)


@pytest.mark.long
@pytest.mark.parametrize(("workers", "epoch", "batches"), list(product(WORKERS, [0, 1], [2, 4])))
def test_a_stream_that_saves_its_position_repeats_the_batch_that_was_fetched_ahead(tmp_path, workers, epoch, batches):
    module = Records(lambda: StatefulDataLoader(StatefulStream(), batch_size=2, **WORKERS[workers]))
    check_resumes(tmp_path, module, epoch, batches)


def shuffled(length, kind=DataLoader, **options):
    return kind(Indexed(length), batch_size=2, shuffle=True, **options)


SEVERAL = {
    "dict": lambda: {"long": shuffled(32), "short": shuffled(12)},
    "list": lambda: [shuffled(12), shuffled(32)],
    "workers": lambda: [shuffled(12, **FORKS), shuffled(32, **WORKERS["persistent"])],
    "stream": lambda: [shuffled(12), DataLoader(Stream(), 1), shuffled(32)],
    "stateful": lambda: [shuffled(32, StatefulDataLoader), shuffled(12)],
}
MODES = ["max_size_cycle", "max_size", "min_size"]


@pytest.mark.cases("dict-max_size_cycle-shards")
@pytest.mark.parametrize(("kind", "mode", "shards"), list(product(SEVERAL, MODES, ["shards", "whole"])))
def test_several_loaders_skip_by_index(tmp_path, kind, mode, shards):
    module = Records(lambda: CombinedLoader(SEVERAL[kind](), mode))
    batches = 1 if mode == "min_size" else 6  # the shortest loader has 3 batches on each rank, or 6 in all
    batches += 3 * (shards == "whole")
    for rank in check_resumes(tmp_path, module, 1, batches, use_distributed_sampler=shards == "shards"):
        assert max(rank["loaded"].values(), default=0) <= 4, "the last trained batch, and the next one"


class Slow(Stream):
    """Rank 1 takes ``seconds`` for the first sample."""

    def __init__(self, seconds):
        self.seconds = seconds

    def __iter__(self):
        time.sleep(self.seconds * get_rank())
        yield from range(len(self))


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "kind"), [*product(["elastic", "local sgd", "diloco, delay"], ["plain"]), ("elastic", "stateful")]
)
def test_loading_the_trained_batches_may_take_longer_than_the_timeout(tmp_path, name, kind):
    def run(seconds, path=None, **options):
        module = Records(partial(LOADERS[kind], Slow(seconds)))
        return train(tmp_path, module, path, strategy_of(name, **options), max_epochs=1)

    whole = run(0)
    resumed = run(9, tmp_path / "step=5.ckpt", timeout=timedelta(seconds=4))  # not a hang guard
    assert [rank["batches"] for rank in resumed] == [rank["batches"][5:] for rank in whole]


class Scheduled(Records):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        each_step = {"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9), "interval": "step"}
        return [optimizer], [each_step, torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    def validation_step(self, batch, batch_idx):
        recorded(self).setdefault("validated", []).append(self.global_step)


@pytest.mark.cases("elastic-after a batch-0")
@pytest.mark.parametrize("short_rank", [0, 1])
@pytest.mark.parametrize("when", ["after a batch", "in a validation", "accumulating"])
@pytest.mark.parametrize("name", ["elastic", "local sgd"])
def test_a_shard_that_has_ended_before_the_checkpoint_is_not_trained_again(tmp_path, name, when, short_rank):
    module = Scheduled(lambda: shuffled(8 if get_rank() == short_rank else 16))
    options = {"use_distributed_sampler": False, "val": DataLoader(range(2)), "num_sanity_val_steps": 0}
    options |= {"max_epochs": 2, "accumulate_grad_batches": 2 if when == "accumulating" else 1}
    if when == "in a validation":
        saver = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, save_on_train_epoch_end=False)
        options |= {"val_check_interval": 2, "callbacks": [saver]}
    whole = train(tmp_path, module, None, strategy_of(name), **options)
    for batches in (4, 6):
        step = batches // options["accumulate_grad_batches"]
        resumed = train(tmp_path, module, tmp_path / f"step={step}.ckpt", strategy_of(name), **options)
        for rank, expected in zip(resumed, whole, strict=True):
            assert rank["batches"] == [batch for batch in expected["batches"] if batch[:2] >= (0, batches)]
            assert [at for at in rank["validated"] if at > step] == [at for at in expected["validated"] if at > step]
            torch.testing.assert_close(rank["state"], expected["state"], rtol=0, atol=0)
