"""Values that steps log with `sync_dist=True` reach a logger exactly, also if ranks do not wait for each other."""

import time

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Recorder, recorded
from helpers.schemes import strategy_of
from lightning.pytorch.loggers import Logger
from torch.utils.data import DataLoader

from lightning_gossip.trainer.epochs.logged_values import LoggedValues

pytestmark = pytest.mark.forks

REDUCTIONS = {"sum": sum, "max": max, "mean": lambda numbers: sum(numbers) / len(numbers)}
SELDOM = 20


def tokens(rank, epoch, batch):
    return float((batch * (7 + 4 * rank) + 3 * epoch) % 23 + batch)


class Noting(Logger):
    name = version = "notes"

    def __init__(self):
        super().__init__()
        self.entries = []

    def log_hyperparams(self, params):
        pass

    def log_metrics(self, metrics, step):
        self.entries.append((step, metrics))


class Counts(pl.LightningModule):
    """Logs a number that differs between ranks and steps. ``lengths`` has the batches of each rank; 1 is slower."""

    def __init__(self, lengths, streams=False, stops=()):
        super().__init__()
        self.lengths, self.streams, self.stops = lengths, streams, stops
        self.weight = torch.nn.Parameter(torch.ones(1))

    def train_dataloader(self):
        loader = DataLoader(torch.ones(self.lengths[self.global_rank]))
        return Unsized(loader) if self.streams else loader

    def val_dataloader(self):
        return DataLoader(torch.ones(2))

    def training_step(self, batch, batch_idx):
        time.sleep(0.005 * self.global_rank)
        number = tokens(self.global_rank, self.current_epoch, batch_idx)
        for name in REDUCTIONS:
            self.log(name, number, reduce_fx=name, sync_dist=True, on_step=True, on_epoch=True, batch_size=1)
        if batch_idx % SELDOM == 0:
            self.log("seldom", number, reduce_fx="sum", sync_dist=True)
        self.log("own", number)
        if (self.global_rank, batch_idx) in self.stops:
            self.trainer.should_stop = True
        return (self.weight * batch).square().sum()

    def validation_step(self, batch, batch_idx):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

    def on_train_epoch_end(self):
        recorded(self)["entries"] = self.logger.entries if self.logger else []


class Unsized:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return iter(self.loader)


def train(folder, module, strategy, every, callbacks=(), **options):
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": bool(callbacks)}
    options = {"logger": Noting(), "max_epochs": 2, "use_distributed_sampler": False, **quiet} | options
    callbacks = [*callbacks, Recorder(folder)]
    trainer = pl.Trainer(
        accelerator="cpu", devices=2, strategy=strategy, log_every_n_steps=every, callbacks=callbacks, **options
    )
    trainer.fit(module)
    return [torch.load(folder / f"rank_{rank}.pt", weights_only=False) for rank in range(2)]


def curve(rank, name):
    return [(step, metrics[name]) for step, metrics in rank["entries"] if name in metrics]


def check(ranks, lengths, every, epochs=2, accumulated=1):
    """Compare each rank's curves with the reduction over the ranks that have the step."""
    steps = max(lengths) // accumulated
    for number, rank in enumerate(ranks):
        places = [
            (epoch * steps + step, epoch, (step + 1) * accumulated - 1)
            for epoch in range(epochs)
            for step in range(lengths[number] // accumulated)
            if (epoch * steps + step + 1) % every == 0
        ]
        assert places

        def of_all(epoch, batch, logged_in):
            return [tokens(each, epoch, logged_in) for each, length in enumerate(lengths) if batch < length]

        for name, reduction in REDUCTIONS.items():
            expected = [(step, reduction(of_all(epoch, batch, batch))) for step, epoch, batch in places]
            assert curve(rank, f"{name}_step") == expected
            whole = [
                reduction([tokens(each, epoch, batch) for each in range(2) for batch in range(lengths[each])])
                for epoch in range(epochs)
            ]
            assert [value for _, value in curve(rank, f"{name}_epoch")] == pytest.approx(whole)
        seldom = [(step, sum(of_all(epoch, batch, batch - batch % SELDOM))) for step, epoch, batch in places]
        assert curve(rank, "seldom") == seldom
        assert curve(rank, "own") == [(step, tokens(number, epoch, batch)) for step, epoch, batch in places]


SHARDS = {"equal": (60, 60), "first shorter": (52, 60), "second shorter": (60, 35)}


@pytest.mark.cases("downpour-equal-1", "asynchronous-second shorter-1", "asynchronous-equal-50")
@pytest.mark.parametrize("every", [1, 50])
@pytest.mark.parametrize("shards", SHARDS)
@pytest.mark.parametrize("scheme", ["downpour", "asynchronous", "local sgd, auto"])
def test_a_logger_gets_exact_values(tmp_path, scheme, shards, every):
    lengths = (60, 50) if (shards, every) == ("second shorter", 50) else SHARDS[shards]
    check(train(tmp_path, Counts(lengths), strategy_of(scheme), every), lengths, every)


@pytest.mark.long
@pytest.mark.parametrize("streams", [False, True], ids=["sized", "streams"])
@pytest.mark.parametrize("shards", SHARDS)
def test_so_it_does_between_checkpoints_and_validations(tmp_path, shards, streams):
    saving = pl.callbacks.ModelCheckpoint(tmp_path / "saved", every_n_train_steps=25)
    module = Counts(SHARDS[shards], streams)
    ranks = train(tmp_path, module, strategy_of("asynchronous"), 1, callbacks=[saving], val_check_interval=30)
    check(ranks, SHARDS[shards], 1)


@pytest.mark.long
@pytest.mark.parametrize("lengths", [(24, 24), (24, 18)], ids=str)
def test_so_it_does_with_accumulation(tmp_path, lengths):
    ranks = train(tmp_path, Counts(lengths), strategy_of("downpour"), 2, accumulate_grad_batches=3)
    check(ranks, lengths, 2, accumulated=3)


@pytest.mark.cases("no logger-0")
@pytest.mark.parametrize(("logger", "waits"), [("no logger", 0), ("on all ranks", 2), ("on rank 0", 2)])
def test_ranks_wait_only_at_logging_steps(tmp_path, monkeypatch, logger, waits):
    class Waits(Counts):
        def setup(self, stage):
            if logger == "no logger" or (logger == "on rank 0" and self.global_rank == 1):
                self.trainer.loggers = []

    settle = LoggedValues._settle

    def noting(self):
        recorded(self._trainer.lightning_module).setdefault("waits", []).append(self._trainer.global_step)
        settle(self)

    monkeypatch.setattr(LoggedValues, "_settle", noting)
    ranks = train(tmp_path, Waits((110, 110)), strategy_of("asynchronous"), 50, max_epochs=1)
    assert [rank["waits"] for rank in ranks] == [[50, 100, 110] if waits else [110]] * 2
    if waits:
        check(ranks[:1], (110, 110), 50, epochs=1)


@pytest.mark.long
def test_logging_does_not_end_the_warm_up_of_downpour(tmp_path):
    class WarmsUp(Counts):
        def on_train_batch_start(self, batch, batch_idx):
            recorded(self).setdefault("alone", []).append(self.trainer.strategy.exchange.trains_alone)

    ranks = train(tmp_path, WarmsUp((30, 30)), strategy_of("downpour", warmup_steps=12), 1, max_epochs=1)
    assert sum(ranks[0]["alone"]) == 12
    check(ranks, (30, 30), 1, epochs=1)


@pytest.mark.long
@pytest.mark.parametrize("stops", [[(0, 6)], [(0, 6), (1, 6)]], ids=["one rank", "all ranks"])
def test_a_step_that_is_logged_because_of_should_stop_has_no_wrong_value(tmp_path, stops):
    first, _ = train(tmp_path, Counts((60, 60), stops=stops), strategy_of("asynchronous"), 50)
    exact = tokens(0, 0, 6) + tokens(1, 0, 6)
    assert curve(first, "sum_step") == ([(6, exact)] if len(stops) == 2 else [])
