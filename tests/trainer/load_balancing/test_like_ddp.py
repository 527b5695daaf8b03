"""The contract for ranks with their own pace: an ordinary program trains, validates, saves and logs as under DDP.

Each program runs under DDP once, and under every such scheme with equal and unequal ranks, with `load_balancing=True`
and without. `test_every_step.py` has the programs that only equal steps get right.
"""

# ruff: noqa: RUF012 - programs name their options in class attributes

import math
import time

import pytest
import torch
from helpers.beside_ddp import Program, Stream, run, weights
from helpers.forked_fit import Linear, recorded
from helpers.load_balancing import Numbered
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import LearningRateFinder, ModelCheckpoint
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

pytestmark = pytest.mark.forks

OWN_PACE = ["local sgd, auto", "diloco, auto", "downpour", "asynchronous"]
PACES = {"equal": (0.004, 0.004), "first slow": (0.012, 0.004), "second slow": (0.004, 0.012)}


class CosineByHand(Program):
    def configure_optimizers(self):
        steps = self.trainer.estimated_stepping_batches
        self.table = [0.01 * (1 + math.cos(math.pi * step / steps)) for step in range(steps)]
        return torch.optim.SGD(self.parameters(), lr=self.lr)

    def on_train_batch_start(self, *args):
        self.trainer.optimizers[0].param_groups[0]["lr"] = self.table[self.global_step]


class EpochsAndSteps(Program):
    trainer_options = {"max_epochs": 3, "max_steps": 60}


class StepsToSpare(CosineByHand):
    trainer_options = {"max_epochs": 3, "max_steps": 65}


class OwnStreams(Program):
    trainer_options, strategy_options = {"max_epochs": 2, "val_check_interval": 10}, {"load_balancing": None}

    def train_dataloader(self):
        return DataLoader(Stream(self.global_rank, 40), 2)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


class EndlessStream(Program):
    trainer_options = {"max_steps": 40, "val_check_interval": 20}

    def train_dataloader(self):
        return DataLoader(Stream(self.global_rank, 10**9), 2)


class VirtualEpochs(EndlessStream):
    trainer_options = {"max_epochs": 2, "limit_train_batches": 20}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


class EndsWithinAnEpoch(Program):
    rows, trainer_options = 400, {"max_steps": 40, "val_check_interval": 20}


class EndsWithinFixedShares(EndsWithinAnEpoch):
    strategy_options = {"load_balancing": False}


class ByQuarters(Program):
    trainer_options = {"max_epochs": 3, "val_check_interval": 0.25, "log_every_n_steps": 7}


class AcrossEpochs(Program):
    trainer_options = {"max_epochs": 3, "val_check_interval": 15, "check_val_every_n_epoch": None}

    def callbacks(self, folder):
        return [ModelCheckpoint(folder, "{step}", every_n_train_steps=4, save_top_k=-1)]


class GathersOutputs(Program):
    def on_train_epoch_end(self):
        own, self.seen = recorded(self)["rows"][getattr(self, "seen", 0) :], len(recorded(self)["rows"])
        gathered = self.all_gather(torch.tensor(own))
        recorded(self)["extra"] = gathered.shape, sorted(gathered.flatten().tolist())


class SetsItsEpoch(Program):
    trainer_options = {"max_epochs": 3, "use_distributed_sampler": False}

    def train_dataloader(self):
        return DataLoader(data := Numbered(self.rows), 2, sampler=DistributedSampler(data, seed=3))

    def on_train_epoch_start(self):
        self.trainer.train_dataloader.sampler.set_epoch(self.current_epoch)
        recorded(self)["extra"] = self.trainer.train_dataloader.batch_sampler.batch_size


class LogsAConstant(Program):
    rows = 82

    def training_step(self, batch, batch_idx):
        self.log("one", 1.0, on_step=False, on_epoch=True, sync_dist=True, batch_size=1)
        return super().training_step(batch, batch_idx)

    def on_train_end(self):
        recorded(self)["extra"] = self.trainer.callback_metrics["one"].item()
        super().on_train_end()


class LateWithWorkers(Program):
    rows, loader, trainer_options = 40, {"num_workers": 8}, {"max_epochs": 1}

    def train_dataloader(self):
        loader = super().train_dataloader()
        loader.check_worker_number_rationality = lambda: None
        return loader

    def setup(self, stage):
        distribute = self.trainer.strategy.process_dataloader

        def late(loader):
            time.sleep(0.5 * (self.global_rank == 0))
            return distribute(loader)

        self.trainer.strategy.process_dataloader = late

    def training_step(self, batch, batch_idx):
        self.log("synced", 1.0, sync_dist=True)
        return super().training_step(batch, batch_idx)


class GathersInEveryStep(LateWithWorkers):
    def training_step(self, batch, batch_idx):
        self.all_gather(batch[0])
        return super().training_step(batch, batch_idx)


class TwoOptimizers(Program):
    trainer_options = {"max_steps": 100, "val_check_interval": 10}

    def __init__(self, pauses):
        super().__init__(pauses)
        self.automatic_optimization = False

    def configure_optimizers(self):
        return [torch.optim.SGD([parameter], lr=self.lr) for parameter in self.parameters()]

    def training_step(self, batch, batch_idx):
        self.manual_backward(super().training_step(batch, batch_idx))
        for optimizer in self.optimizers():
            optimizer.step()
            optimizer.zero_grad()


class Accumulates(Program):
    trainer_options = {"max_epochs": 3, "accumulate_grad_batches": 3}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


PROGRAMS = {
    "cosine by hand": CosineByHand,
    "epochs and steps": EpochsAndSteps,
    "steps to spare": StepsToSpare,
    "own streams": OwnStreams,
    "ends within an epoch": EndsWithinAnEpoch,
    "ends within fixed shares": EndsWithinFixedShares,
    "by quarters": ByQuarters,
    "gathers outputs": GathersOutputs,
    "sets its epoch": SetsItsEpoch,
    "logs a constant": LogsAConstant,
    "late with workers": LateWithWorkers,
    "gathers in every step": GathersInEveryStep,
    "across epochs": AcrossEpochs,
    "endless stream": EndlessStream,
    "virtual epochs": VirtualEpochs,
    "two optimizers": TwoOptimizers,
    "accumulation": Accumulates,
}


def outcome(folder, program, pauses, strategy):
    module = program(pauses)
    first, second = run(folder, module, strategy)
    for name in ("validated", "steps", "extra"):
        assert first.get(name) == second.get(name), name
    assert weights(module) == first["validated model"], "the returned model is the validated one"
    logged = [step for _, step in first["logged"]]
    assert logged == sorted(logged), "the logged step never goes back"
    rows = first["rows"] + second["rows"]
    return {
        "rows": len(rows) if issubclass(program, (EndlessStream, EndsWithinAnEpoch, TwoOptimizers)) else sorted(rows),
        "first and last rates": [pick(first["rates"] + second["rates"]) for pick in (max, min)],
        "checkpoints": sorted(path.name for path in folder.glob("*.ckpt")),
        "logged": sorted(first["logged"]),
    } | {name: first.get(name) for name in ("validated", "steps", "extra")}


@pytest.fixture(scope="module")
def under_ddp():
    return {}


SHORT = {
    "steps to spare": "local sgd, auto-first slow-True",
    "ends within fixed shares": "downpour-first slow-None",
}


@pytest.mark.cases(*(f"{program}-{rest}" for program, rest in SHORT.items()))
@pytest.mark.parametrize("load_balancing", [None, True])
@pytest.mark.parametrize("paces", PACES)
@pytest.mark.parametrize("scheme", OWN_PACE)
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_gives_what_it_gives_under_ddp(tmp_path, under_ddp, name, scheme, paces, load_balancing):
    program = PROGRAMS[name]
    if name not in under_ddp:
        under_ddp[name] = outcome(tmp_path / "ddp", program, (0, 0), "ddp_fork")
    strategy = strategy_of(scheme, **{"load_balancing": load_balancing} | program.strategy_options)
    assert outcome(tmp_path / "own", program, PACES[paces], strategy) == under_ddp[name]


@pytest.mark.long
@pytest.mark.parametrize("name", ["cosine by hand", "epochs and steps", "across epochs"])
@pytest.mark.parametrize("scheme", ["elastic, period", "local sgd"])
def test_so_does_it_with_batches_on_demand_under_a_synchronous_scheme(tmp_path, under_ddp, name, scheme):
    if name not in under_ddp:
        under_ddp[name] = outcome(tmp_path / "ddp", PROGRAMS[name], (0, 0), "ddp_fork")
    strategy = strategy_of(scheme, period=8, load_balancing=True)
    assert outcome(tmp_path / "own", PROGRAMS[name], PACES["second slow"], strategy) == under_ddp[name]


@pytest.mark.long
@pytest.mark.parametrize("scheme", OWN_PACE)
@pytest.mark.parametrize(
    ("name", "step"), [("across epochs", 28), ("across epochs", 40), ("endless stream", 20), ("by quarters", 25)]
)
def test_a_resumed_program_continues_the_steps(tmp_path, name, step, scheme):
    whole = run(tmp_path / "whole", PROGRAMS[name](PACES["first slow"]), strategy_of(scheme, load_balancing=True))
    path = tmp_path / "whole" / f"step={step}.ckpt"
    rest = run(tmp_path / "rest", PROGRAMS[name](PACES["second slow"]), strategy_of(scheme, load_balancing=True), path)
    assert [rank["steps"] for rank in rest] == [whole[0]["steps"]] * 2
    assert rest[0]["validated"] == [later for later in whole[0]["validated"] if later > step]
    assert sorted(rest[0]["logged"]) == sorted((name, later) for name, later in whole[0]["logged"] if later >= step)
    assert min(rest[0]["rates"] + rest[1]["rates"]) == pytest.approx(min(whole[0]["rates"] + whole[1]["rates"]))


class FindsItsRate(Program):
    rows, trainer_options = 82, {"max_epochs": 1}

    def callbacks(self, folder):
        return [LearningRateFinder(max_lr=0.1, num_training_steps=50, early_stop_threshold=1e6)]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)

    def on_train_epoch_start(self):
        self.is_finding = len(self.trainer.callbacks) == 1
        if not self.is_finding:
            recorded(self)["found"] = self.lr

    def training_step(self, batch, batch_idx):
        return (Linear if self.is_finding else Program).training_step(self, batch[: 3 - self.is_finding], batch_idx)

    def on_validation_epoch_end(self):
        pass

    def on_train_end(self):
        if not self.is_finding:
            super().on_train_end()


@pytest.mark.cases("local sgd, auto")
@pytest.mark.parametrize("scheme", OWN_PACE)
def test_the_rate_finder_works_with_an_odd_number_of_batches(tmp_path, scheme):
    first, second = run(tmp_path / "own", FindsItsRate(PACES["second slow"]), strategy_of(scheme, load_balancing=True))
    assert first["found"] == second["found"] != 0.02
    assert (first["steps"], sorted(first["rows"] + second["rows"])) == (21, list(range(82)))


class Classes(IterableDataset):
    """Rows of two of four classes."""

    def __init__(self, ranks):
        generator = torch.Generator().manual_seed(0)
        labels = torch.arange(960) % 4
        inputs = 2 * torch.randn(4, 8, generator=generator)[labels] + torch.randn(960, 8, generator=generator)
        self.rows = [(x, y) for x, y in zip(inputs, labels, strict=True) if int(y) // 2 in ranks]

    def __iter__(self):
        return iter(self.rows)


class OtherClasses(Program):
    trainer_options = {"max_epochs": 1}

    def __init__(self, pauses):
        super().__init__(pauses)
        torch.manual_seed(0)
        self.layer = torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.Tanh(), torch.nn.Linear(4, 4))

    def train_dataloader(self):
        return DataLoader(Classes([self.global_rank]), 4)

    def val_dataloader(self):
        return DataLoader(Classes([0, 1]), 960)

    def configure_optimizers(self):
        # periods of 13 to 17 then agree within 3 %; with lr=0.5 the loss of period=14 is four times that of 15
        return torch.optim.SGD(self.parameters(), lr=0.05)

    def training_step(self, batch, batch_idx):
        time.sleep(self.pauses[self.global_rank])
        return torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1]))


@pytest.mark.long
def test_the_classes_of_a_slow_rank_do_not_outweigh_the_others(tmp_path):
    """If the fast rank runs ahead, the loss is at least a third above that of a fixed period."""
    fixed, auto = (
        run(tmp_path / str(period), OtherClasses((0.02, 0.06)), strategy_of("local sgd", period=period))[0]
        for period in (15, "auto")
    )
    assert auto["metrics"]["val_loss"] < 1.1 * fixed["metrics"]["val_loss"]
