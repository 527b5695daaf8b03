"""The contract for programs that count steps: without `load_balancing=True`, each rank does what it does under DDP."""

# ruff: noqa: RUF012 - programs name their options in class attributes

import itertools
import math
import random
import time
from functools import partial

import pytest
import torch
from helpers.beside_ddp import Program, Stream, run
from helpers.forked_fit import Linear, recorded
from helpers.load_balancing import Numbered
from helpers.schemes import strategy_of
from helpers.slow_ranks import steps_lasting
from lightning.pytorch import callbacks as known
from lightning.pytorch.callbacks import Callback, LambdaCallback, LearningRateFinder, ModelCheckpoint
from torch.utils.data import DataLoader, Sampler, WeightedRandomSampler

pytestmark = pytest.mark.forks

SCHEMES = {"local sgd, auto": {"wire_dtype": "int4"}, "downpour": {}, "asynchronous": {}}
FIRST_SLOW = (0.012, 0.004)


def note(module, value):
    recorded(module).setdefault("noted", []).append(value)


class Constant(Program):
    trainer_options = {"max_epochs": 2}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


class NextEpochInIter(Sampler):
    """Yields its rank's batches, in another order each time."""

    def __init__(self, rank):
        self.rank, self.num_replicas, self.epoch = rank, 2, 0

    def order(self):
        self.epoch += 1
        return torch.randperm(80, generator=torch.Generator().manual_seed(self.epoch))

    def __iter__(self):
        return iter(self.order().view(-1, 2).tolist()[self.rank :: self.num_replicas])

    def __len__(self):
        return 20


class OwnGenerator(NextEpochInIter):
    def __init__(self, rank):
        super().__init__(rank)
        self.generator = torch.Generator().manual_seed(1)

    def order(self):
        return torch.randperm(80, generator=self.generator)


class WithoutAnEnd(Sampler):
    def __init__(self, rank):
        self.rank, self.num_replicas = rank, 2

    def __iter__(self):
        for step in itertools.count():
            assert step < 10_000, "the sampler is being listed"
            yield [(4 * step + 2 * self.rank + row) % 80 for row in range(2)]


class OwnBatchSampler(Constant):
    sampler, trainer_options = NextEpochInIter, {"max_epochs": 3, "use_distributed_sampler": False}

    def train_dataloader(self):
        return DataLoader(Numbered(80), batch_sampler=self.sampler(self.global_rank))


class SamplerWithGenerator(OwnBatchSampler):
    sampler = OwnGenerator


class EndlessSampler(OwnBatchSampler):
    sampler = WithoutAnEnd
    trainer_options = {"max_steps": 60, "val_check_interval": 30, "use_distributed_sampler": False}


class Plateau(Program):
    """The mean of the logged values falls for a while, and then stays. Each rank's own value tells another story."""

    interval = "step"

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=self.lr)
        schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.9, patience=0)
        return [optimizer], [{"scheduler": schedule, "interval": self.interval, "monitor": "level"}]

    def training_step(self, batch, batch_idx):
        self.log("level", 100.0 + self.current_epoch * (3 - 8 * self.global_rank), sync_dist=True)
        return super().training_step(batch, 0)

    def on_train_epoch_end(self):
        note(self, self.trainer.callback_metrics["level"].item())


class PlateauByEpoch(Plateau):
    """Epochs are so short that the other rank's latest value is that of an earlier one."""

    rows, interval = 40, "epoch"


class ReadsALoggedValue(Plateau):
    configure_optimizers = Constant.configure_optimizers

    def callbacks(self, folder):
        def read(trainer, module, *args):
            note(module, trainer.callback_metrics["level"].item())

        return [LambdaCallback(on_train_batch_end=read)]


class GathersSometimes(Constant):
    trainer_options = {"max_epochs": 2, "max_time": {"hours": 1}}

    def training_step(self, batch, batch_idx):
        if batch_idx % 10 == 0:
            note(self, self.all_gather(batch[2]).tolist())
        return super().training_step(batch, batch_idx)


class GathersWeighted(GathersSometimes):
    trainer_options = {"max_epochs": 2}

    def train_dataloader(self):
        sampler = WeightedRandomSampler(range(1, 81), 80, generator=torch.Generator().manual_seed(1))
        return DataLoader(Numbered(80), 2, sampler=sampler)


class MovingAverage(Constant):
    def callbacks(self, folder):
        return [known.EMAWeightAveraging(decay=0.99)]

    def on_train_epoch_end(self):
        note(self, self.trainer.callbacks[0]._average_model.n_averaged.item())


class CosineOverBatches(Constant):
    def training_step(self, batch, batch_idx):
        done = (self.current_epoch + batch_idx / self.trainer.num_training_batches) / self.trainer.max_epochs
        self.trainer.optimizers[0].param_groups[0]["lr"] = 0.01 * (1 + math.cos(math.pi * done))
        return super().training_step(batch, batch_idx)


class Exports(Constant):
    def on_train_batch_end(self, *args):
        if self.trainer.is_global_zero and self.global_step % 10 == 0:
            torch.save(self.state_dict(), f"{self.trainer.default_root_dir}/export {self.global_step}.ckpt")


class SecondOptimizerLater(Program):
    trainer_options = {"max_steps": 60}

    def __init__(self, pauses):
        super().__init__(pauses)
        self.automatic_optimization = False

    def callbacks(self, folder):
        return [ModelCheckpoint(folder, "{step}", every_n_train_steps=10, save_top_k=-1)]

    def configure_optimizers(self):
        return [torch.optim.SGD([parameter], lr=self.lr) for parameter in self.parameters()]

    def training_step(self, batch, batch_idx):
        self.manual_backward(super().training_step(batch, batch_idx))
        for optimizer in self.optimizers()[: 1 + (self.global_step >= 24)]:
            optimizer.step()
            note(self, self.global_step)
        self.zero_grad()


class SeveralPasses(Program):
    trainer_options = {"max_steps": 50}

    def train_dataloader(self):
        return DataLoader(Stream(self.global_rank, 40), 2)


class StopsItself(Constant):
    """Within an accumulation window, and long before the slow rank gets there."""

    rows, trainer_options = 400, {"max_epochs": 1, "accumulate_grad_batches": 4}

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.trainer.should_stop |= batch_idx == 41


class StopsItsStream(StopsItself):
    def train_dataloader(self):
        return DataLoader(Stream(self.global_rank, 400), 2)

    def callbacks(self, folder):
        class Counts(ModelCheckpoint):
            def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
                note(module, batch_idx)
                super().on_train_batch_end(trainer, module, outputs, batch, batch_idx)

        return [Counts(folder, "{step}", every_n_train_steps=7, save_top_k=-1)]


PROGRAMS = {
    "own batch sampler": OwnBatchSampler,
    "sampler with generator": SamplerWithGenerator,
    "endless sampler": EndlessSampler,
    "plateau": Plateau,
    "reads a logged value": ReadsALoggedValue,
    "gathers sometimes": GathersSometimes,
    "gathers weighted": GathersWeighted,
    "moving average": MovingAverage,
    "cosine over batches": CosineOverBatches,
    "exports": Exports,
    "second optimizer later": SecondOptimizerLater,
    "several passes": SeveralPasses,
    "stop": StopsItself,
    "stop, stream": StopsItsStream,
}


def outcome(folder, module, strategy):
    ranks = run(folder, module, strategy)
    names = ("rows", "rates", "validated", "steps", "logged", "noted")
    own = {f"{name} of rank {rank}": seen.get(name) for rank, seen in enumerate(ranks) for name in names}
    return own | {"files": sorted(path.name for path in folder.glob("*.ckpt"))}


@pytest.fixture(scope="module")
def under_ddp(tmp_path_factory):
    outcomes = {}

    def of(program):
        if program not in outcomes:
            outcomes[program] = outcome(tmp_path_factory.mktemp("ddp") / "run", program((0, 0)), "ddp_fork")
        return outcomes[program]

    return of


@pytest.mark.cases("plateau-local sgd, auto", "several passes-asynchronous")
@pytest.mark.filterwarnings("ignore:Using ModelCheckpoint with manual optimization")
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("name", PROGRAMS)
def test_each_rank_does_what_it_does_under_ddp(tmp_path, under_ddp, name, scheme):
    if name == "moving average" and not hasattr(known, "EMAWeightAveraging"):
        pytest.skip("this version of Lightning has no EMAWeightAveraging")
    strategy = strategy_of(scheme, **SCHEMES[scheme])
    assert outcome(tmp_path / "own", PROGRAMS[name](FIRST_SLOW), strategy) == under_ddp(PROGRAMS[name])


@pytest.mark.long
@pytest.mark.parametrize("scheme", SCHEMES)
def test_on_demand_an_epochs_scheduler_sees_the_exact_value(tmp_path, under_ddp, scheme):
    with steps_lasting(3, 1):
        own = outcome(tmp_path / "own", PlateauByEpoch(), strategy_of(scheme, load_balancing=True))
    ddp = under_ddp(PlateauByEpoch)
    assert len(own["rows of rank 0"]) < len(own["rows of rank 1"])
    for rank in range(2):
        assert own[f"noted of rank {rank}"] == ddp["noted of rank 0"] == [100, 99, 98]
        assert set(own[f"rates of rank {rank}"]) == set(ddp["rates of rank 0"])


@pytest.mark.long
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("name", ["own batch sampler", "sampler with generator", "endless sampler"])
def test_load_balancing_leaves_a_sampler_as_ddp_does(tmp_path, under_ddp, name, scheme):
    with steps_lasting(3, 1):
        own = outcome(tmp_path / "own", PROGRAMS[name](), strategy_of(scheme, load_balancing=True))
    ddp = under_ddp(PROGRAMS[name])

    def batches(seen):
        rows = seen["rows of rank 0"] + seen["rows of rank 1"]
        return len(rows) if name == "endless sampler" else sorted(zip(rows[::2], rows[1::2], strict=True))

    assert len(own["rows of rank 0"]) < len(own["rows of rank 1"])
    assert (batches(own), own["validated of rank 0"]) == (batches(ddp), ddp["validated of rank 0"])


class FindsItsRate(Linear):
    trainer_options = {"max_epochs": 1}

    def __init__(self, pauses):
        torch.manual_seed(0)
        super().__init__()
        self.pauses, self.lr, self.tried = pauses, 0.02, []

    def callbacks(self, folder):
        return [LearningRateFinder(num_training_steps=60)]

    def train_dataloader(self):
        return DataLoader(Numbered(41 * 32), 32)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)

    def training_step(self, batch, batch_idx):
        time.sleep(self.pauses[self.global_rank])
        self.tried.append((batch[2].tolist(), self.trainer.optimizers[0].param_groups[0]["lr"]))
        return super().training_step(batch[:2], 0)

    def on_train_end(self):
        if len(self.trainer.callbacks) > 1:  # the finder has only its own
            recorded(self).update(steps=self.lr, noted=self.tried)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:You defined a `validation_step`")
@pytest.mark.parametrize("scheme", SCHEMES)
def test_the_rate_finder_tries_ddps_rates_on_ddps_rows(tmp_path, under_ddp, scheme):
    own, ddp = outcome(tmp_path / "own", FindsItsRate(FIRST_SLOW), strategy_of(scheme)), under_ddp(FindsItsRate)
    for rank in range(2):
        assert own[f"noted of rank {rank}"][:55] == ddp[f"noted of rank {rank}"][:55]
    assert own["steps of rank 0"] == own["steps of rank 1"]
    assert 0.5 < own["steps of rank 0"] / ddp["steps of rank 0"] < 2, "replicas have other losses than one model"


class Expires(known.Timer):
    def time_elapsed(self, *stage):
        return 3600.0 * self.is_over

    is_over = False

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        self.is_over = trainer.global_rank == 1 and batch_idx >= 12


class RunsOutOfTime(GathersSometimes):
    rows, trainer_options = 4000, {"max_epochs": 1}

    def callbacks(self, folder):
        return [Expires({"hours": 1})]


class OneRankStops(Constant):
    rows = 4000

    def callbacks(self, folder):
        return [ModelCheckpoint(folder, "{step}", every_n_train_steps=15)]

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.trainer.should_stop |= (self.global_rank, batch_idx) == (0, 11)


@pytest.mark.cases("RunsOutOfTime-downpour", "OneRankStops-asynchronous")
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("program", [RunsOutOfTime, OneRankStops])
def test_the_request_of_one_rank_falls_on_the_same_step_of_all(tmp_path, program, scheme):
    first, second = run(tmp_path / "own", program(FIRST_SLOW), strategy_of(scheme))
    assert 12 <= first["steps"] == second["steps"] == len(first["rows"]) / 2 == len(second["rows"]) / 2 < 1000
    assert first["validated"] == second["validated"] == [first["steps"]]


class StopsAtTheStart(Constant):
    rows, trainer_options, hook, ranks = 4000, {"max_epochs": 2}, "", ()

    def on_train_start(self):
        self.trainer.should_stop |= self.hook == "training" and self.global_rank in self.ranks

    def on_train_epoch_start(self):
        note(self, self.current_epoch)
        self.trainer.should_stop |= self.hook == "epoch" and self.global_rank in self.ranks

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx)  # it reads its step, so every rank takes every one


def stopping(hook, *ranks, pauses=FIRST_SLOW):
    module = StopsAtTheStart(pauses)
    module.hook, module.ranks = hook, ranks
    return module


AT_THE_START = pytest.mark.parametrize("hook", ["training", "epoch"])
WITH_WARM_UP = [*SCHEMES.items(), ("downpour", {"warmup_steps": 20})]
WAYS_TO_START = pytest.mark.parametrize(("scheme", "options"), WITH_WARM_UP, ids=[*SCHEMES, "warm-up"])


@pytest.mark.cases("0-epoch-warm-up", "1-training-local sgd, auto")
@WAYS_TO_START
@AT_THE_START
@pytest.mark.parametrize("rank", [0, 1])
def test_one_rank_stops_all_before_its_first_batch(tmp_path, rank, hook, scheme, options):
    first, second = run(tmp_path / "own", stopping(hook, rank), strategy_of(scheme, **options))
    assert first["steps"] == second["steps"] < 1000
    assert first.get("validated") == second.get("validated") == ([first["steps"]] if first["steps"] else None)


@pytest.mark.cases("epoch-asynchronous")
@WAYS_TO_START
@AT_THE_START
def test_all_ranks_stop_before_the_first_batch_as_under_ddp(tmp_path, hook, scheme, options):
    own = outcome(tmp_path / "own", stopping(hook, 0, 1), strategy_of(scheme, **options))
    assert own == outcome(tmp_path / "ddp", stopping(hook, 0, 1), "ddp_fork")
    assert own["steps of rank 0"] == 0


# -- random programs --------------------------------------------------------------------------------------------------


class EveryHook(Callback):
    """Records every hook with its `batch_idx`, the step, the rate and the rows."""

    def __init__(self):
        for hook in filter(lambda name: name.startswith("on_"), vars(Callback)):
            setattr(self, hook, partial(self.record, hook))

    @staticmethod
    def record(hook, trainer, module, *args, **kwargs):
        indices = [each for each in args if type(each) is int]
        rows = [each[2].tolist() for each in args if isinstance(each, list) and len(each) == 3]
        rate = trainer.optimizers[0].param_groups[0]["lr"]
        note(module, (hook, trainer.current_epoch, indices, trainer.global_step, rate, rows))


class Drawn(Program):
    def __init__(self, seed, pauses):
        super().__init__(pauses)
        draw = random.Random(seed)
        self.rows, self.saves_every = draw.randint(40, 70), draw.choice([None, 2, 5])
        self.schedule = {"interval": draw.choice(["step", "step", "epoch"]), "frequency": draw.randint(1, 3)}
        self.trainer_options = {
            "max_epochs": draw.randint(1, 3),
            "max_steps": draw.choice([-1, draw.randint(3, 25)]),
            "accumulate_grad_batches": draw.randint(1, 4),
            "limit_train_batches": draw.choice([1.0, 0.7, draw.randint(6, 12)]),
            "limit_val_batches": draw.choice([1.0, 1.0, 0]),
            "num_sanity_val_steps": draw.randint(0, 1),
            "log_every_n_steps": draw.randint(1, 5),
            "reload_dataloaders_every_n_epochs": draw.randint(0, 2),
        } | draw.choice(
            [
                {"check_val_every_n_epoch": draw.randint(1, 2)},
                {"val_check_interval": draw.choice([0.3, 0.5, draw.randint(2, 6)])},
                {"val_check_interval": draw.randint(2, 15), "check_val_every_n_epoch": None},
            ]
        )

    def callbacks(self, folder):
        return [EveryHook(), ModelCheckpoint(folder, "{step}", every_n_train_steps=self.saves_every, save_top_k=-1)]

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=self.lr)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule} | self.schedule]


@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(12, 60))])
def test_a_callback_sees_on_each_rank_what_it_sees_under_ddp(tmp_path, seed):
    scheme, pauses = list(SCHEMES)[seed % 3], random.Random(seed).sample(FIRST_SLOW, 2)
    own = outcome(tmp_path / "own", Drawn(seed, pauses), strategy_of(scheme, **SCHEMES[scheme]))
    assert own == outcome(tmp_path / "ddp", Drawn(seed, (0, 0)), "ddp_fork")
    assert any(hook == "on_train_batch_end" and rows for hook, *_, rows in own["noted of rank 1"])
