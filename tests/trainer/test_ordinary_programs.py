"""What ordinary programs do keeps batches on demand, and gives what it gives under DDP."""

import multiprocessing
from datetime import timedelta

import pytest
import torch
from dealt import Numbered, Walk, train
from forked import recorded
from lightning.pytorch.callbacks import ModelCheckpoint, Timer
from schemes import strategy_of
from torch.utils.data import DataLoader, SubsetRandomSampler, WeightedRandomSampler
from waiting import until

from lightning_gossip.batches.sampler import mark_of_draws

pytestmark = pytest.mark.forks

OWN_PACE = ["local sgd, auto", "downpour", "asynchronous"]


class Ahead(Walk):
    """Rank 1 stays in its second batch until rank 0 has trained ten: a wait in a step would end the test."""

    def __init__(self, rows=60, **loader):
        super().__init__(rows, **loader)
        self.is_ahead = multiprocessing.Event()

    def training_step(self, batch, batch_idx):
        if (self.global_rank, batch_idx) == (0, 9):
            self.is_ahead.set()
        if (self.global_rank, batch_idx) == (1, 1):
            assert self.is_ahead.wait(30), "rank 0 waits for rank 1"
        return super().training_step(batch, batch_idx)


def rows_of(ranks, epoch=0):
    return sorted(row for rank in ranks for batch in rank["epochs"][epoch] for row in batch)


class Logs(Ahead):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        self.log("row", batch[2].double().mean(), on_step=True, on_epoch=True, sync_dist=True, batch_size=len(batch[2]))
        for op in ("mean", "sum", "min", "max"):
            self.log(op, 1.0 + 2 * self.global_rank, reduce_fx=op, sync_dist=True)
        return loss

    def on_train_batch_start(self, batch, batch_idx):
        if (self.global_rank, batch_idx) == (0, 5):
            until(lambda: self.trainer.strategy.coordinator.latest_values.swap("training_step.max", 1.0))

    def on_train_batch_end(self, outputs, batch, batch_idx):
        recorded(self)["step"] = [self.trainer.callback_metrics[op].item() for op in ("mean", "sum", "min", "max")]
        recorded(self).setdefault("steps", []).append(recorded(self)["step"])


def test_a_logged_value_is_of_the_latest_steps_and_that_of_an_epoch_is_exact(tmp_path):
    ranks = train(tmp_path, Logs(61), strategy_of("local sgd, auto"), devices=2, max_epochs=1)
    assert rows_of(ranks) == list(range(61))
    assert ranks[0]["steps"][5:10] == [[2.0, 4.0, 1.0, 3.0]] * 5
    assert [rank["metrics"]["row_epoch"] for rank in ranks] == [pytest.approx(30.0, abs=1e-9)] * 2


class Constant(Walk):
    def training_step(self, batch, batch_idx):
        self.log("one", 1.0, on_step=False, on_epoch=True, sync_dist=True, batch_size=len(batch[2]))
        return super().training_step(batch, batch_idx)


@pytest.mark.cases("downpour")
@pytest.mark.parametrize("scheme", OWN_PACE)
def test_the_mean_of_a_constant_over_an_odd_number_of_rows_is_the_constant(tmp_path, scheme):
    ranks = train(tmp_path, Constant(41, (0.01, 0.01)), strategy_of(scheme, dealt=True), devices=2, max_epochs=1)
    assert [rank["metrics"]["one"] for rank in ranks] == [1.0, 1.0]


class Expires(Timer):
    """Its time is over on one rank from that rank's twelfth batch on."""

    def __init__(self, rank):
        super().__init__({"hours": 1})
        self.rank, self.is_over = rank, False

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        self.is_over = trainer.global_rank == self.rank and batch_idx >= 11

    def time_elapsed(self, *stage):
        return 3600.0 * self.is_over


@pytest.mark.cases("local sgd, auto-0", "downpour-1")
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("scheme", OWN_PACE)
def test_max_time_ends_all_ranks_with_one_validation_and_a_checkpoint_of_the_final_model(tmp_path, scheme, rank):
    module = Ahead(4000)
    module.pauses = (0.01, 0.01)
    callbacks = [Expires(rank), ModelCheckpoint(tmp_path, "stopped")]
    ranks = train(tmp_path, module, strategy_of(scheme, dealt=True), devices=2, callbacks=callbacks, max_epochs=2)
    assert len(ranks[rank]["epochs"][0]) == 12
    assert len(rows_of(ranks)) < 4000
    saved = torch.load(tmp_path / "stopped.ckpt", weights_only=True)["state_dict"]
    for each in ranks:
        assert (len(each["validated"]), len(each["saved"]), list(each["epochs"])) == (1, 1, [0])
        torch.testing.assert_close(each["state"], saved, rtol=0, atol=0)


class Reduces(Walk):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        self.all_gather(loss)
        return loss


@pytest.mark.parametrize(
    ("module", "devices", "options"),
    [(Reduces, 2, {}), (Reduces, 2, {"dealt": False}), (Walk, 4, {"replica_size": 2})],
    ids=["collective", "fixed shares", "replica_size"],
)
def test_max_time_ends_ranks_that_need_each_other_after_the_same_batch(tmp_path, module, devices, options):
    strategy = strategy_of("local sgd, auto", timeout=timedelta(seconds=20), **options)
    ranks = train(tmp_path, module(400), strategy, devices=devices, callbacks=[Expires(0)], max_epochs=2)
    assert [(len(rank["epochs"][0]), len(rank["validated"])) for rank in ranks] == [(12, 1)] * devices


def test_indices_of_any_type_have_a_checksum():
    marks = [mark_of_draws(SubsetRandomSampler(keys)) for keys in (["a", "b"], ["a", "b"], [("a", 1), "c"])]
    assert marks[0] == marks[1] != marks[2]


SAMPLERS = {
    "weighted": lambda: WeightedRandomSampler([row % 2 for row in range(120)], 60, replacement=False),
    "subset": lambda: SubsetRandomSampler(range(1, 120, 2)),
}


class Sampled(Ahead):
    def train_dataloader(self):
        torch.manual_seed(self.global_rank)
        return DataLoader(Numbered(120), 2, sampler=self.make_sampler())


@pytest.mark.parametrize("sampler", SAMPLERS)
def test_random_samplers_go_on_demand_and_draw_anew_in_each_epoch(tmp_path, sampler):
    module = Sampled()
    module.make_sampler = SAMPLERS[sampler]
    ranks = train(tmp_path, module, strategy_of("local sgd, auto"), devices=2, max_epochs=2)
    assert rows_of(ranks, 0) == rows_of(ranks, 1) == list(range(1, 120, 2))
    first, second = ({tuple(batch) for rank in ranks for batch in rank["epochs"][epoch]} for epoch in (0, 1))
    assert first != second


class OwnWeights(Walk):
    def train_dataloader(self):
        weights = [row % 2 == self.global_rank for row in range(24)]
        return DataLoader(Numbered(24), 2, sampler=WeightedRandomSampler(weights, 24))


def test_samplers_that_differ_between_ranks_keep_fixed_shares(tmp_path):
    for number, rank in enumerate(train(tmp_path, OwnWeights(), devices=2, max_epochs=1)):
        assert [row % 2 for row in rows_of([rank])] == [number] * 12


class ReadsItsLoader(Walk):
    def on_train_epoch_start(self):
        batches = self.trainer.train_dataloader.batch_sampler
        recorded(self)["read"] = batches.batch_size, batches.drop_last, hasattr(batches, "missing")


def test_the_batch_sampler_keeps_its_attributes(tmp_path):
    ranks = train(tmp_path, ReadsItsLoader(24), strategy_of("downpour", dealt=True), devices=2, max_epochs=1)
    assert [rank["read"] for rank in ranks] == [(2, False, False)] * 2


class Gathers(Walk):
    def on_train_epoch_end(self):
        recorded(self)["equal"] = self.all_gather(torch.full((2,), self.global_rank)).tolist()
        with pytest.raises(ValueError, match=r"same shape on all ranks, got \[\(3,\), \(4,\)\].*`dealt=False`"):
            self.all_gather(torch.zeros(3 + self.global_rank))


def test_a_gather_of_different_lengths_raises_on_all_ranks(tmp_path):
    assert [rank["equal"] for rank in train(tmp_path, Gathers(24), devices=2, max_epochs=1)] == [[[0, 0], [1, 1]]] * 2
