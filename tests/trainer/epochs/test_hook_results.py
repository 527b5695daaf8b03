"""A resumed epoch borrows the numbers that ``on_train_epoch_start`` has set, and does not run that hook again."""

import logging
import multiprocessing
import shutil
import warnings
from collections import deque
from pathlib import Path
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.schemes import strategy_of
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset
from torchdata.stateful_dataloader import StatefulDataLoader

pytestmark = pytest.mark.forks

WITH_DDP = pytest.mark.parametrize("name", ["ddp", "elastic"])


class Runs:
    """A run that saves after every step, and runs that resume it."""

    def __init__(self, folder, module, name="elastic", data=lambda: None, extra=list, **flags):
        self.folder, self.module, self.name, self.data, self.extra = folder, module, name, data, extra
        self.flags = {"max_epochs": 3, "limit_val_batches": 0} | flags

    def train(self, *more, options=None, **flags):
        pl.seed_everything(0, verbose=False)
        strategy = DDPStrategy(start_method="fork") if self.name == "ddp" else strategy_of(self.name, **options or {})
        added = [*self.extra(), *more]
        return fit(self.folder, self.module(), strategy, train=self.data(), callbacks=added, **self.flags | flags)

    def whole(self, **when):
        saves = callbacks.ModelCheckpoint(self.folder, "{step}", save_top_k=-1, **when or {"every_n_train_steps": 1})
        return self.train(saves, enable_checkpointing=True)

    def resumed(self, step, **flags):
        return self.train(ckpt_path=self.folder / f"step={step}.ckpt", **flags)


class Sees(Linear):
    """Records the epoch and what ``look`` returns in each step."""

    def look(self, batch):
        return batch.tolist()

    def training_step(self, batch, batch_idx):
        recorded(self).setdefault("seen", []).append((self.current_epoch, self.look(batch)))
        return self.layer.bias.square().sum() + self.layer.weight.square().sum()


def assert_continues(runs, *steps):
    whole = runs.whole()
    for step in steps:
        for resumed, uninterrupted in zip(runs.resumed(step), whole, strict=True):
            assert resumed["seen"] == uninterrupted["seen"][step:], step


@pytest.fixture
def warnings_of_ranks(tmp_path):
    """Return a function that reads what the forked ranks have logged."""
    handler = logging.FileHandler(tmp_path / "log.txt")
    handler.setLevel(logging.WARNING)
    logger = logging.getLogger("lightning_gossip.trainer.epochs")
    logger.addHandler(handler)
    yield lambda: (tmp_path / "log.txt").read_text().splitlines()
    logger.removeHandler(handler)
    handler.close()


# -- the hook runs once -----------------------------------------------------------------------------------------------


class Positioned(pl.LightningDataModule):
    def __init__(self):
        super().__init__()
        self.loader = StatefulDataLoader(range(20), 4)

    def train_dataloader(self):
        return self.loader

    def state_dict(self):
        return {"loader": self.loader.state_dict()}

    def load_state_dict(self, state_dict):
        self.loader.load_state_dict(state_dict["loader"])


@pytest.mark.cases("elastic")
@WITH_DDP
def test_the_position_in_a_datamodules_state_is_restored_once(tmp_path, name):
    flags = {"use_distributed_sampler": False, "logger": CSVLogger(tmp_path)}
    assert_continues(Runs(tmp_path, Sees, name, Positioned, lambda: [callbacks.LearningRateMonitor()], **flags), 8)


class Stream(IterableDataset):
    epoch = position = 0

    def set_epoch(self, epoch):
        self.epoch, self.position = epoch, 0

    def __iter__(self):
        while self.position < 20:
            self.position += 1
            yield 100 * self.epoch + self.position - 1

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


@pytest.mark.cases("elastic")
@pytest.mark.parametrize("name", ["elastic", "downpour"])
def test_a_stream_continues_with_the_epoch_that_the_hook_has_set(tmp_path, name):
    class Streams(Sees):
        def on_train_epoch_start(self):
            if self.current_epoch:  # Lightning has fetched the very first batch already
                self.trainer.train_dataloader.dataset.set_epoch(self.current_epoch)

    runs = Runs(tmp_path, Streams, name, lambda: StatefulDataLoader(Stream(), 4))
    runs.whole()
    first, _ = runs.resumed(7)
    samples = [sample for _, batch in first["seen"] for sample in batch]
    assert samples[-20:] == list(range(200, 220))
    assert samples[:-20] == list(range(samples[0], 120))
    assert samples[0] == 108 or name == "downpour"  # there, the other rank may have asked for the checkpoint


@pytest.mark.cases("elastic")
@WITH_DDP
def test_files_and_collectives_of_the_hook_are_not_repeated(tmp_path, name):
    class Writes(Linear):
        def on_train_epoch_start(self):
            if self.global_rank == 0:
                (tmp_path / f"epoch {self.current_epoch}").mkdir(exist_ok=self.current_epoch > 0)
                (tmp_path / f"{self.current_epoch}.csv").write_text("step\n")
                if self.current_epoch == 0:
                    torch.save(self.state_dict(), tmp_path / "initial.pt")
            self.trainer.strategy.barrier()

        def on_train_batch_end(self, outputs, batch, batch_idx):
            if self.global_rank == 0:
                with (tmp_path / f"{self.current_epoch}.csv").open("a") as file:
                    print(self.global_step, file=file)

    runs = Runs(tmp_path, Writes, name, max_steps=4)
    runs.whole()
    initial = (tmp_path / "initial.pt").read_bytes()
    runs.resumed(4, max_steps=8)
    assert (tmp_path / "0.csv").read_text().split() == ["step", *"123456"]
    assert (tmp_path / "initial.pt").read_bytes() == initial


@pytest.mark.cases("elastic")
@WITH_DDP
def test_a_scheduler_that_the_hook_steps_keeps_its_pace(tmp_path, name):
    class Schedules(Sees):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            self.schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, 4)
            if hasattr(self, "saved"):
                self.schedule.load_state_dict(self.saved)
            return optimizer

        def on_train_epoch_start(self):
            self.schedule.step()

        def on_save_checkpoint(self, checkpoint):
            checkpoint["schedule"] = self.schedule.state_dict()

        def on_load_checkpoint(self, checkpoint):
            self.saved = checkpoint["schedule"]

        def look(self, batch):
            return self.trainer.optimizers[0].param_groups[0]["lr"]

    assert_continues(Runs(tmp_path, Schedules, name), 8)


# -- what it has set --------------------------------------------------------------------------------------------------


class Anneals(Sees):
    def on_train_start(self):
        self.weight = 0.0

    def on_train_epoch_start(self):
        self.weight = (1 + self.current_epoch) * (0.25 + self.global_rank)

    def look(self, batch):
        return self.weight


def test_the_hooks_value_replaces_an_initial_one(tmp_path):
    assert_continues(Runs(tmp_path, Anneals), 8)


@pytest.mark.cases("elastic")
@WITH_DDP
def test_lightning_warns_of_the_loader_only_if_it_starts_again(tmp_path, name):
    class Warns(Sees):
        def setup(self, stage):
            warnings.showwarning = lambda message, *_: recorded(self).setdefault("warned", []).append(str(message))
            warnings.simplefilter("always")

    runs = Runs(tmp_path, Warns, name, lambda: DataLoader(range(48), 4))
    runs.whole()
    assert any("is not resumable" in line for line in runs.resumed(8)[0].get("warned", [])) == (name == "ddp")


class Sets(Sees):
    """Sets each kind of number in each kind of place. Some keep the value of the first epoch."""

    def __init__(self):
        super().__init__()
        self.save_hyperparameters({"rate": 0.5})
        self.body = nn.Sequential(nn.Linear(1, 1), nn.Dropout(0))
        self.config = SimpleNamespace(loss={"margin": 0}, terms=[SimpleNamespace(weight=0)])
        self.limit = 3

    def setup(self, stage):
        self.shared = multiprocessing.get_context("fork").Value("i", 0)  # else both ranks' hooks would set one value

    def on_train_epoch_start(self):
        epoch = self.current_epoch
        self.body[0].weight.requires_grad_(False)
        self.body[1].eval()
        self.body[1].p = epoch / 10
        self.hparams.rate = 0.25**epoch
        self.config.loss["margin"] = self.config.terms[0].weight = epoch + 1
        self.shared.value = 1000 + epoch
        self.limit, self.best = None, float("nan")
        self.cosine, self.half_epoch, self.count, self.is_late = np.cos(epoch), np.half(epoch), np.int8(1), np.True_
        self.trainer.gradient_clip_val = 1.0 + epoch

    def look(self, batch):
        layers = self.body[0].weight.requires_grad, self.body[1].training, self.body[1].p
        numbers = self.limit, self.best, self.cosine, self.half_epoch, self.count, self.is_late, self.shared.value
        return repr((layers, numbers, self.hparams.rate, self.config, self.trainer.gradient_clip_val))


@pytest.mark.cases("in a validation")
@pytest.mark.parametrize("when", ["after a batch", "in a validation"])
def test_each_kind_of_number_is_restored(tmp_path, when, warnings_of_ranks):
    flags = {"val": DataLoader(regression(8), 4), "limit_val_batches": 1, "val_check_interval": 4}
    reads = callbacks.LambdaCallback(on_train_epoch_start=lambda trainer, module: None)
    runs = Runs(tmp_path, Sets, extra=lambda: [reads], **flags)
    whole = runs.whole() if when == "after a batch" else runs.whole(save_on_train_epoch_end=False)
    torch.load(tmp_path / "step=10.ckpt", weights_only=True)
    assert runs.resumed(10)[1]["seen"] == whole[1]["seen"][10:]
    assert warnings_of_ranks() == []


@pytest.mark.cases("elastic")
@WITH_DDP
def test_a_sum_is_not_restored_without_its_count(tmp_path, name):
    class Counts(Sees):
        def __init__(self):
            super().__init__()
            self.on_train_epoch_start()

        def on_train_epoch_start(self):
            self.correct, self.seen = torch.zeros(()), 0

        def look(self, batch):
            self.correct += 4
            self.seen += 4
            return float(self.correct / self.seen)

    runs = Runs(tmp_path, Counts, name, max_epochs=2)
    runs.whole()
    for step in (4, 10):
        assert {accuracy for _, accuracy in runs.resumed(step)[0]["seen"]} == {1}


@pytest.mark.long
@WITH_DDP
def test_a_number_that_has_changed_since_an_earlier_epochs_hook_is_not_restored(tmp_path, name):
    class CountsEpochs(Sees):
        total, count = torch.zeros(()), 0

        def on_train_epoch_start(self):
            if self.current_epoch == 0:
                self.total, self.count = torch.zeros(()), 0

        def on_train_epoch_end(self):
            self.total, self.count = self.total + 1, self.count + 1

        def look(self, batch):
            return int(self.total - self.count)

    runs = Runs(tmp_path, CountsEpochs, name)
    runs.whole()
    assert set(runs.resumed(8)[0]["seen"]) == {(1, 0), (2, 0)}


@pytest.mark.cases("elastic-flag")
@pytest.mark.parametrize("initial", ["flag", "no attribute"])
@WITH_DDP
def test_a_restored_flag_does_not_hide_its_switch_from_the_next_hook(tmp_path, name, initial):
    class Switches(Sees):
        def __init__(self):
            super().__init__()
            self.loss = nn.functional.mse_loss
            if initial == "flag":
                self.switched = False

        def on_train_epoch_start(self):
            if self.current_epoch >= 1 and not getattr(self, "switched", False):
                self.switched, self.loss = True, nn.functional.l1_loss

        def look(self, batch):
            return self.loss.__name__

    runs = Runs(tmp_path, Switches, name)
    runs.whole()
    assert set(runs.resumed(8)[0]["seen"]) == {(1, "mse_loss"), (2, "l1_loss")}


class Weighs(Sees):
    """Sets weights and their sum; with ``only_on``, that rank alone sets the weights."""

    only_on = None

    def __init__(self):
        super().__init__()
        self.weights, self.total = torch.ones(4), 4.0

    def on_train_epoch_start(self):
        self.total = 4.0 * 10**self.current_epoch
        if self.only_on in (None, self.global_rank):
            self.weights = torch.full((4,), self.total / 4)

    def look(self, batch):
        return float(self.weights.sum()), self.total


class WeighsOnRank1(Weighs):
    only_on = 1


class Caches(Weighs):
    def setup(self, stage):
        self.cache = None

    def on_train_epoch_start(self):
        self.total, self.cache = 8.0, {}


class Extends(Weighs):
    def __init__(self):
        super().__init__()
        self.weights = [1.0] * 4

    def on_train_epoch_start(self):
        self.weights += [1.0] * 4
        self.total = float(len(self.weights))

    def look(self, batch):
        return sum(self.weights), self.total


class SetsTwice(Extends):
    """The second list may get the address of the one before the hook."""

    def on_train_epoch_start(self):
        self.weights = [1.0] * 20
        self.weights = self.weights[: 8 + self.current_epoch]
        self.total = float(len(self.weights))


@pytest.mark.cases("elastic-Weighs", "elastic-Extends")
@pytest.mark.parametrize("module", [Weighs, WeighsOnRank1, Caches, Extends, SetsTwice])
@WITH_DDP
def test_no_rank_gets_a_number_without_a_value_that_it_may_belong_to(tmp_path, name, module, warnings_of_ranks):
    runs = Runs(tmp_path, module, name)
    runs.whole()
    assert [rank["seen"][0] for rank in runs.resumed(8)] == [(1, (4, 4))] * 2
    assert name == "ddp" or "`module.total`" in warnings_of_ranks()[0]


@pytest.mark.long
def test_neither_a_monitor_nor_a_reset_keeps_the_numbers_from_being_restored(tmp_path):
    class Resets(Anneals):
        def __init__(self):
            super().__init__()
            self.confusion, self.recent, self.outputs = np.ones((2, 2)), deque([1]), [1]

        def on_train_epoch_start(self):
            super().on_train_epoch_start()
            self.confusion, self.recent = np.zeros((2, 2)), deque()
            self.outputs.clear()

    monitor = callbacks.LearningRateMonitor
    assert_continues(Runs(tmp_path, Resets, extra=lambda: [monitor("epoch")], logger=CSVLogger(tmp_path)), 8)


@pytest.mark.long
@pytest.mark.parametrize("trains_again", [False, True])
def test_the_modes_of_a_validation_are_not_taken_for_the_hooks(tmp_path, trains_again):
    class Modes(Sees):
        def __init__(self):
            super().__init__()
            self.layer.train(trains_again)

        def on_train_epoch_start(self):
            if self.current_epoch == 0:
                self.layer.train(not trains_again)

        def on_train_batch_start(self, batch, batch_idx):
            if trains_again and self.global_step == 2:
                self.layer.train()

        def look(self, batch):
            return self.layer.training

    flags = {"val": DataLoader(regression(8), 4), "limit_val_batches": 1, "val_check_interval": 4, "max_epochs": 1}
    runs = Runs(tmp_path, Modes, **flags)
    runs.whole(save_on_train_epoch_end=False)
    assert runs.resumed(4)[0]["seen"] == [(0, True)] * 2


class Files(Dataset):
    """Reads copies in the scratch folder of one job."""

    def __init__(self, scratch):
        scratch.mkdir()
        self.token, self.epoch = f"token of {scratch.name}", 0
        self.paths = [str(scratch / str(index)) for index in range(48)]
        self.records = [{"text": f"private text {index}", "length": index} for index in range(48)]
        for path in self.paths:
            Path(path).touch()

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return f"{Path(self.paths[index]).read_text()}{self.token}"


class Shuffles(Sees):
    def on_train_epoch_start(self):
        data = self.trainer.train_dataloader.dataset
        data.token, data.epoch = f"{data.token}, renewed", self.current_epoch
        data.paths = data.paths[::-1]
        data.records.reverse()

    def look(self, batch):
        return batch[0]


def jobs(folder, name):
    names = iter(["first", "second"])
    return Runs(folder, Shuffles, name, lambda: DataLoader(Files(folder / next(names)), 4))


@pytest.mark.cases("elastic")
@WITH_DDP
def test_a_resumed_job_reads_its_own_files_with_its_own_token(tmp_path, name):
    runs = jobs(tmp_path, name)
    runs.whole()
    shutil.rmtree(tmp_path / "first")
    assert runs.resumed(8)[0]["seen"][0] == (1, "token of second")


@pytest.mark.cases("elastic")
@WITH_DDP
def test_a_checkpoint_has_none_of_the_scripts_data(tmp_path, name):
    jobs(tmp_path, name).whole()
    for file in [tmp_path / "step=2.ckpt", *tmp_path.glob("step=2.ckpt.replicas/*/*.pt")]:
        for private in (b"token of", b"private text", b"length", b"/first/"):
            assert private not in file.read_bytes()


class Records(Dataset):
    epoch = 0

    def __init__(self, records):
        self.records = records

    def __len__(self):
        return len(self.records)

    def __getitem__(self, index):
        return self.epoch


@pytest.mark.cases("elastic")
@WITH_DDP
def test_the_record_reads_no_samples_but_finds_the_numbers_of_each_dataset(tmp_path, name):
    class Record(dict):
        def items(self):
            pytest.fail("a sample was read")

        __iter__ = keys = items

    class SetsEpochs(Sees):
        def on_train_epoch_start(self):
            for each in self.trainer.train_dataloader.dataset.datasets:
                each.epoch = self.current_epoch

    def data():
        parts = [Records([Record(text="", label=0) for _ in range(300)]) for _ in range(300)]
        return DataLoader(ConcatDataset(parts), 4, shuffle=True)

    runs = Runs(tmp_path, SetsEpochs, name, data, limit_train_batches=6, max_epochs=2)
    runs.whole(every_n_train_steps=8)
    assert runs.resumed(8)[0]["seen"] == [(1, [int(name != "ddp")] * 4)] * 4


@pytest.mark.cases("elastic")
@WITH_DDP
def test_a_number_that_on_train_start_sets_too_outlasts_the_resumed_epoch(tmp_path, name):
    class Hardens(Sees):
        def on_train_start(self):
            self.trainer.train_dataloader.dataset.epoch = int(self.current_epoch >= 1)

        def on_train_epoch_start(self):
            if self.current_epoch == 1:
                self.trainer.train_dataloader.dataset.epoch = 1

    runs = Runs(tmp_path, Hardens, name, lambda: DataLoader(Records(range(48)), 4))
    runs.whole()
    assert runs.resumed(8)[0]["seen"][-1] == (2, [1] * 4)


class Epochs(Dataset):
    epoch = 0

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return 100 * self.epoch + index


class SetsEpoch(Sees):
    def on_train_epoch_start(self):
        self.trainer.train_dataloader.dataset.dataset.epoch = self.current_epoch


def with_worker():
    return DataLoader(Subset(Epochs(), range(48)), 4, shuffle=True, num_workers=1, multiprocessing_context="fork")


def test_workers_get_the_epochs_setting_also_after_its_last_batch(tmp_path):
    assert_continues(Runs(tmp_path, SetsEpoch, data=with_worker), 14, 12)


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"load_balancing": True}], ids=str)
@pytest.mark.parametrize("when", [{"every_n_train_steps": 4}, {"every_n_epochs": 1}], ids=str)
def test_workers_get_the_setting_with_any_distribution_of_the_batches(tmp_path, when, options):
    runs = Runs(tmp_path, SetsEpoch, "downpour", with_worker)
    saves = callbacks.ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, **when)
    runs.train(saves, options=options, enable_checkpointing=True)
    ranks = runs.resumed(8 if "every_n_train_steps" in when else 6, options=options)
    seen = [(epoch, sample) for rank in ranks for epoch, batch in rank.get("seen", []) for sample in batch]
    assert {epoch - sample // 100 for epoch, sample in seen} == {0}
    assert sorted(sample for epoch, sample in seen if epoch == 2) == list(range(200, 248))


@pytest.mark.long
def test_references_to_what_is_trained_stay_those_of_on_train_start(tmp_path, warnings_of_ranks):
    class Refers(Sees):
        def on_train_epoch_start(self):
            self.trained, self.view, self.leaf = [self.layer.bias], self.layer.bias.data, torch.ones(1).requires_grad_()

        on_train_start = on_train_epoch_start

        def look(self, batch):
            return self.trained[0] is self.layer.bias, self.view.item(), self.leaf.requires_grad

    assert_continues(Runs(tmp_path, Refers), 8)
    assert "in `module.leaf`, `module.trained`, `module.view`. " in warnings_of_ranks()[0]


@pytest.mark.faults
def test_an_emergency_checkpoint_has_the_results(tmp_path, warnings_of_ranks):
    class Fails(pl.Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step == 8:
                trainer.strategy.barrier()
                raise ValueError("no such batch")

    runs = Runs(tmp_path, Anneals)
    with pytest.raises(Exception, match="no such batch"):
        runs.train(Fails(), callbacks.ModelCheckpoint(tmp_path), enable_checkpointing=True)
    [path] = tmp_path.glob("*emergency*.ckpt")
    first, second = runs.train(ckpt_path=path)
    assert first["seen"][0] == second["seen"][0]
    assert first["seen"][0] in [(1, 0.5), (1, 2.5)]
    assert "All ranks get one rank's values of what it has set: `module.weight`." in warnings_of_ranks()[0]


@pytest.mark.long
def test_another_number_of_ranks_gets_rank_0s_results(tmp_path, warnings_of_ranks):
    runs = Runs(tmp_path, Anneals)
    runs.whole()
    assert [rank["seen"][0] for rank in runs.resumed(8, devices=3)] == [(1, 0.5)] * 3
    assert len(warnings_of_ranks()) == 1


def test_one_warning_names_what_else_the_hook_has_set_also_after_a_second_resume(tmp_path, warnings_of_ranks):
    class Others(Anneals):
        def on_train_start(self):
            self.batches = 0

        def on_train_epoch_start(self):
            super().on_train_epoch_start()
            self.transform, self.outputs, self.labels, self.batches = "crop", [], torch.zeros(3), 0

        def on_train_batch_start(self, batch, batch_idx):
            self.batches += 1

    runs = Runs(tmp_path, Others, max_epochs=2)
    whole = runs.whole()
    saves = callbacks.ModelCheckpoint(tmp_path / "again", "{step}", every_n_train_steps=10)
    runs.train(saves, enable_checkpointing=True, ckpt_path=tmp_path / "step=8.ckpt")
    assert runs.train(ckpt_path=tmp_path / "again" / "step=10.ckpt")[1]["seen"] == whole[1]["seen"][10:]
    first, second = warnings_of_ranks()
    assert first == second
    assert "in `module.batches`, `module.labels`, `module.outputs`, `module.transform`. Keep" in first


@pytest.mark.long
def test_a_checkpoint_without_a_record_resumes_as_in_lightning(tmp_path, warnings_of_ranks):
    Runs(tmp_path, Anneals, "ddp").whole()
    assert Runs(tmp_path, Anneals).resumed(8)[0]["seen"][0] == (1, 0)
    [warning] = warnings_of_ranks()
    assert "The checkpoint has no record" in warning


@pytest.mark.long
def test_the_checkpoint_of_an_epochs_end_has_no_results(tmp_path):
    Runs(tmp_path, Anneals).whole(every_n_epochs=1)
    assert "hook_numbers" not in torch.load(tmp_path / "step=6.ckpt")["loops"]["fit_loop"]["epoch_loop.state_dict"]
