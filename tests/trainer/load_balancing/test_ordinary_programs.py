"""What ordinary programs do works with `load_balancing=True`, and gives what it gives under DDP."""

import logging
import multiprocessing
import random
import re
from datetime import timedelta

import pytest
import torch
from helpers.forked_fit import recorded
from helpers.load_balancing import Numbered, Rows, Walk, downpour, train
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT, TIMEOUT, until
from lightning.pytorch.callbacks import Callback, ModelCheckpoint, Timer
from torch.utils.data import DataLoader, Sampler, Subset, SubsetRandomSampler, WeightedRandomSampler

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
            assert self.is_ahead.wait(LIMIT), "rank 0 waits for rank 1"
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
    ranks = train(tmp_path, Logs(61), strategy_of("local sgd, auto", load_balancing=True), devices=2, max_epochs=1)
    assert (set(rows := rows_of(ranks)), len(rows)) == (set(range(61)), 62), "one is repeated, as under DDP"
    assert ranks[0]["steps"][5:10] == [[2.0, 4.0, 1.0, 3.0]] * 5
    assert [rank["metrics"]["row_epoch"] for rank in ranks] == [pytest.approx(sum(rows) / 62)] * 2


class Constant(Walk):
    def training_step(self, batch, batch_idx):
        self.log("one", 1.0, on_step=False, on_epoch=True, sync_dist=True, batch_size=len(batch[2]))
        return super().training_step(batch, batch_idx)


@pytest.mark.cases("downpour")
@pytest.mark.parametrize("scheme", OWN_PACE)
def test_the_mean_of_a_constant_over_an_odd_number_of_rows_is_the_constant(tmp_path, scheme):
    ranks = train(
        tmp_path, Constant(41, (0.01, 0.01)), strategy_of(scheme, load_balancing=True), devices=2, max_epochs=1
    )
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
    ranks = train(
        tmp_path, module, strategy_of(scheme, load_balancing=True), devices=2, callbacks=callbacks, max_epochs=2
    )
    assert len(ranks[rank]["epochs"][0]) >= 12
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


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "devices", "options"),
    [(Reduces, 2, {"load_balancing": True}), (Reduces, 2, {"load_balancing": False}), (Walk, 4, {"replica_size": 2})],
    ids=["collective", "fixed data shards", "replica_size"],
)
def test_max_time_ends_ranks_that_need_each_other_after_the_same_batch(tmp_path, module, devices, options):
    strategy = strategy_of("local sgd, auto", timeout=TIMEOUT, **options)
    module = module(8000, (0.005,) * devices)
    ranks = train(tmp_path, module, strategy, devices=devices, callbacks=[Expires(0)], max_epochs=2)
    ((trained, validations),) = {(len(rank["epochs"][0]), len(rank["validated"])) for rank in ranks}
    assert (12 <= trained < 1000, validations) == (True, 1)


class StopsAfterTwo(Callback):
    """Ends the training once it has saved or validated twice."""

    def __init__(self, seen):
        self.seen = seen

    def on_train_batch_start(self, trainer, module, *args):
        trainer.should_stop |= len(recorded(module)[self.seen]) >= 2 and trainer.global_rank == 0


class Uneven(Walk):
    def train_dataloader(self):
        return DataLoader(Subset(Numbered(self.rows), range(self.rows if self.global_rank == 0 else 6)), 2)


@pytest.mark.cases("local sgd, auto-validated-True", "unequal shards-saved-False", "downpour-saved-False")
@pytest.mark.parametrize("load_balancing", [True, False])
@pytest.mark.parametrize("seen", ["saved", "validated"])
@pytest.mark.parametrize("scheme", [*OWN_PACE, "elastic, period", "unequal shards"])
def test_all_ranks_save_and_validate_by_the_clock(tmp_path, scheme, seen, load_balancing):
    interval, callbacks, options = timedelta(seconds=0.2), [StopsAfterTwo(seen)], {"max_epochs": 1}
    if seen == "saved":
        callbacks.append(ModelCheckpoint(tmp_path, "{step}", train_time_interval=interval, save_top_k=-1))
    else:
        options["val_check_interval"] = interval
    module = Walk(8000)
    if scheme == "unequal shards":
        module, scheme, options["use_distributed_sampler"] = Uneven(8000), "elastic, period", False
    module.pauses = (0.005, 0.005)
    strategy = strategy_of(scheme, load_balancing=True if load_balancing and scheme in OWN_PACE else None)
    first, second = train(tmp_path, module, strategy, devices=2, callbacks=callbacks, **options)
    assert first[seen][:2] == second[seen][:2]
    assert first[seen][0] < first[seen][1]
    assert len(rows_of([first])) < 4000, "the clock has ended the training"
    assert seen != "saved" or (tmp_path / f"step={first['saved'][1]}.ckpt").exists()


def test_indices_of_any_type_have_a_checksum():
    marks = [mark_of_draws(SubsetRandomSampler(keys), None) for keys in (["a", "b"], ["a", "b"], [("a", 1), "c"])]
    assert marks[0] == marks[1] != marks[2]


class Odd(Sampler):
    def __iter__(self):
        return iter(random.sample(range(1, 120, 2), 60))

    def __len__(self):
        return 60


SAMPLERS = {
    "weighted": lambda: WeightedRandomSampler([row % 2 for row in range(120)], 60, replacement=False),
    "subset": lambda: SubsetRandomSampler(range(1, 120, 2)),
    "generator": lambda: SubsetRandomSampler(range(1, 120, 2), torch.Generator().manual_seed(1)),
    "own class": Odd,
}


class Sampled(Ahead):
    def train_dataloader(self):
        torch.manual_seed(self.global_rank)
        return DataLoader(Numbered(120), 2, sampler=self.make_sampler())


@pytest.mark.cases("weighted")
@pytest.mark.parametrize("sampler", SAMPLERS)
def test_random_samplers_go_on_demand_and_draw_anew_in_each_epoch(tmp_path, sampler):
    module = Sampled()
    module.make_sampler = SAMPLERS[sampler]
    ranks = train(tmp_path, module, strategy_of("local sgd, auto", load_balancing=True), devices=2, max_epochs=2)
    assert rows_of(ranks, 0) == rows_of(ranks, 1) == list(range(1, 120, 2))
    first, second = ({tuple(batch) for rank in ranks for batch in rank["epochs"][epoch]} for epoch in (0, 1))
    assert first != second


class Buckets(Sampler):
    """Batches of neighbouring rows in random order, of which it yields those of its rank."""

    def __init__(self, rank):
        self.rank, self.num_replicas, self.epoch = rank, 2, 0

    def __iter__(self):
        batches = [[row, row + 1] for row in range(0, 60, 2)]
        random.Random(self.epoch).shuffle(batches)
        return iter(batches[self.rank :: self.num_replicas])

    def __len__(self):
        return 15

    def set_epoch(self, epoch):
        self.epoch = epoch


class Bucketed(Ahead):
    def train_dataloader(self):
        return DataLoader(Numbered(60), batch_sampler=Buckets(self.global_rank))

    def on_train_epoch_start(self):
        self.trainer.train_dataloader.batch_sampler.set_epoch(self.current_epoch)


def test_a_batch_sampler_that_divides_the_batches_itself_goes_on_demand(tmp_path):
    ranks = train(tmp_path, Bucketed(), devices=2, max_epochs=2, use_distributed_sampler=False)
    assert rows_of(ranks, 0) == rows_of(ranks, 1) == list(range(60))
    assert [ranks[0]["epochs"][epoch][0] for epoch in (0, 1)] == [[6, 7], [52, 53]], "as under DDP"


class Mines(Walk):
    """Each rank changes its sampler's weights after the first epoch."""

    def train_dataloader(self):
        self.sampler = WeightedRandomSampler(torch.ones(24), 24)
        return DataLoader(Numbered(24), 2, sampler=self.sampler)

    def on_train_epoch_end(self):
        self.sampler.weights[self.global_rank :: 2] = 0


@pytest.mark.long
def test_samplers_may_come_to_differ(tmp_path):
    ranks = train(tmp_path, Mines(), devices=2, max_epochs=2)
    assert [{row % 2 for row in rows_of([rank], 1)} for rank in ranks] == [{1}, {0}]
    assert len(rows_of(ranks, 1)) == 24


class Streams(Ahead):
    def train_dataloader(self):
        return DataLoader(Rows(self.rows), 2)


@pytest.mark.long
def test_a_stream_that_ends_keeps_fixed_shares_from_then_on(tmp_path):
    ranks = train(tmp_path, Streams(24), devices=2, max_steps=30)
    assert [[len(batches) for batches in rank["epochs"].values()][:2] for rank in ranks] == [[12, 12]] * 2
    assert [rank["global_step"] for rank in ranks] == [30, 30]


@pytest.mark.long
def test_the_run_warns_once_of_a_collective(tmp_path):
    told = r"a collective \(`all_gather`\), so the slowest rank sets the pace.* move it to the end"
    handler = logging.FileHandler(tmp_path / "log")
    loggers = [logging.getLogger(name) for name in ("lightning_gossip", "lightning.pytorch.utilities.rank_zero")]
    for logger in loggers:
        logger.addHandler(handler)
    try:
        train(tmp_path, Reduces(24), devices=2, max_epochs=2)
    finally:
        for logger in loggers:
            logger.removeHandler(handler)
        handler.close()
    assert len(re.findall(told, (tmp_path / "log").read_text())) == 1


class OwnWeights(Walk):
    def train_dataloader(self):
        weights = [row % 2 == self.global_rank for row in range(24)]
        return DataLoader(Numbered(24), 2, sampler=WeightedRandomSampler(weights, 24))

    def training_step(self, batch, batch_idx):
        """A step of a known kind."""
        recorded(self).setdefault("epochs", {0: []})[0].append(batch[2].tolist())
        return self.layer(batch[0]).sum()


def test_samplers_that_differ_between_ranks_keep_fixed_shares(tmp_path):
    for number, rank in enumerate(
        train(tmp_path, OwnWeights(), downpour(load_balancing=None), devices=2, max_epochs=1)
    ):
        assert [row % 2 for row in rows_of([rank])] == [number] * 12


class ReadsItsLoader(Walk):
    def on_train_epoch_start(self):
        batches = self.trainer.train_dataloader.batch_sampler
        recorded(self)["read"] = batches.batch_size, batches.drop_last, hasattr(batches, "missing")


def test_the_batch_sampler_keeps_its_attributes(tmp_path):
    ranks = train(tmp_path, ReadsItsLoader(24), strategy_of("downpour", load_balancing=True), devices=2, max_epochs=1)
    assert [rank["read"] for rank in ranks] == [(2, False, False)] * 2


class Gathers(Walk):
    def on_train_epoch_end(self):
        recorded(self)["equal"] = self.all_gather(torch.full((2,), self.global_rank)).tolist()
        with pytest.raises(
            ValueError, match=r"same shape on all ranks, got \[\(3,\), \(4,\)\].*remove `load_balancing=True`"
        ):
            self.all_gather(torch.zeros(3 + self.global_rank))


def test_a_gather_of_different_lengths_raises_on_all_ranks(tmp_path):
    assert [rank["equal"] for rank in train(tmp_path, Gathers(24), devices=2, max_epochs=1)] == [[[0, 0], [1, 1]]] * 2
