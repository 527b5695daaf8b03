"""``trainer.should_stop`` ends all ranks at one point, also if a long period lets one of them run ahead."""

import time
from datetime import timedelta
from functools import partial

import pytest
from helpers.beside_ddp import Program, run
from helpers.forked_fit import Linear, fit, recorded
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import LambdaCallback, LearningRateFinder, ModelCheckpoint

pytestmark = pytest.mark.forks

SCHEMES = {"elastic": {"period": 32}, "local sgd": {"period": 32}, "asynchronous": {}}
FIRST_SLOW = (0.03, 0)

# the hook, and the `global_step` at which it asks; an epoch has 20 batches
HOOKS = {
    "training start": ("on_train_start", 0),
    "epoch start": ("on_train_epoch_start", 20),
    "batch start": ("on_train_batch_start", 6),
    "batch end": ("on_train_batch_end", 7),
    "last batch": ("on_train_batch_end", 20),
    "validation": ("on_validation_end", 20),
    "epoch end": ("on_train_epoch_end", 20),
}
# what else involves all ranks, as the options of a ModelCheckpoint and of the Trainer
MEETINGS = {
    "nothing": (None, {"enable_checkpointing": False}),
    "checkpoints": ({"every_n_train_steps": 9}, {}),
    "a checkpoint in that batch": ({"every_n_train_steps": 7}, {}),
    "validations": ({}, {"val_check_interval": 10}),
    "accumulation": ({}, {"accumulate_grad_batches": 2, "limit_train_batches": 40}),
    "min_steps": ({"every_n_train_steps": 9}, {"min_steps": 25}),
}


class Stops(Program):
    rows = 160

    def __init__(self, hook, meeting, ranks):
        super().__init__(FIRST_SLOW)
        self.hook, self.step = HOOKS[hook]
        self.saves, options = MEETINGS[meeting]
        self.ranks, self.trainer_options = ranks, {"max_epochs": 50, "limit_train_batches": 20} | options

    def callbacks(self, folder):
        saves = [] if self.saves is None else [ModelCheckpoint(folder, "{step}", save_top_k=-1, **self.saves)]
        return [LambdaCallback(**{self.hook: self.ask}), *saves]

    def ask(self, trainer, *_):
        trainer.should_stop |= trainer.global_step == self.step and self.global_rank in self.ranks

    def on_train_epoch_end(self):
        recorded(self).setdefault("epochs", []).append(self.current_epoch)


def outcomes(folder, module, strategy):
    names = ("steps", "validated", "epochs", "rates")
    return [{name: seen.get(name) for name in names} for seen in run(folder, module, strategy)]


def of_each_kind(test):
    for name, values in {"hook": HOOKS, "meeting": MEETINGS, "scheme": SCHEMES}.items():
        test = pytest.mark.parametrize(name, values)(test)
    return test


@pytest.mark.cases("batch end-checkpoints-elastic", "epoch end-nothing-local sgd")
@of_each_kind
def test_one_rank_stops_all_at_the_same_point(tmp_path, hook, meeting, scheme):
    first, second = outcomes(tmp_path / "own", Stops(hook, meeting, [0]), strategy_of(scheme, **SCHEMES[scheme]))
    assert first == second
    assert HOOKS[hook][1] <= first["steps"] < 100


@pytest.mark.cases("batch end-a checkpoint in that batch-local sgd", "batch start-accumulation-elastic")
@of_each_kind
def test_all_ranks_stop_where_they_do_under_ddp(tmp_path, hook, meeting, scheme):
    program = partial(Stops, hook, meeting, [0, 1])
    own = outcomes(tmp_path / "own", program(), strategy_of(scheme, **SCHEMES[scheme]))
    assert own == outcomes(tmp_path / "ddp", program(), "ddp_fork")
    files = [sorted(path.name for path in (tmp_path / each).glob("*.ckpt")) for each in ("own", "ddp")]
    assert files[0] == files[1]


@pytest.mark.long
def test_a_stop_does_not_wait_for_the_points_that_the_learning_rate_finder_has_passed(tmp_path):
    module = Linear()
    module.lr = 0.02
    finder = LearningRateFinder(max_lr=0.1, num_training_steps=30, early_stop_threshold=None)
    stop = LambdaCallback(on_train_start=lambda trainer, _: setattr(trainer, "should_stop", True))
    ranks = fit(tmp_path, module, strategy_of("elastic, period"), callbacks=[finder, stop], max_epochs=50)
    assert [rank["step"] for rank in ranks] == [0, 0]


class LeavesItsEpoch(Program):
    rows, trainer_options = 8000, {"max_epochs": 1, "limit_val_batches": 0}

    def on_train_batch_start(self, batch, batch_idx):
        self.trainer.should_stop |= (self.global_rank, batch_idx) == (0, 5)
        return -1 if self.trainer.should_stop else None


@pytest.mark.long
def test_ranks_follow_one_that_stops_without_ending_its_batch(tmp_path):
    first, second = outcomes(tmp_path / "own", LeavesItsEpoch((0.005, 0.005)), strategy_of("elastic, period"))
    assert first["steps"] == 5 <= second["steps"] < 1000


class StopsAtATimedCheckpoint(Program):
    rows, trainer_options = 8000, {"max_epochs": 1}

    def callbacks(self, folder):
        return [ModelCheckpoint(folder, "{step}", train_time_interval=timedelta(seconds=0.2), save_top_k=-1)]

    def on_train_batch_end(self, *_):
        actions = self.trainer.strategy.coordinator.actions
        if self.global_rank == 0 and actions.called:
            time.sleep(0.5)  # the other rank has ended this batch, and waits for the checkpoint
            self.trainer.should_stop = actions._agreed == self.global_step


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["elastic, period", "local sgd"])
def test_one_rank_stops_all_in_the_batch_of_a_timed_checkpoint(tmp_path, scheme):
    first, second = outcomes(tmp_path / "own", StopsAtATimedCheckpoint((0.005, 0.005)), strategy_of(scheme))
    assert first == second
    assert first["validated"] == [first["steps"]]
    assert first["steps"] < 2000
