"""Ranks with different batch sizes under a Trainer: the same steps, every row once, and the advice on sizes."""

import logging
import re
import time
from types import SimpleNamespace

import lightning.pytorch as pl
import pytest
import torch
from helpers.faulty_fits import OnceOnly
from helpers.forked_fit import Linear, Recorder, recorded, regression
from helpers.load_balancing import Numbered
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SubsetRandomSampler

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy
from lightning_gossip.coordination import stragglers
from lightning_gossip.trainer.data.batch_sizes import BatchSizes

pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint")]

COMMON = {"start_method": "fork", "timeout": TIMEOUT}
SCHEMES = {
    "auto": lambda **options: LocalSGDStrategy(period="auto", **COMMON | options),
    "asynchronous": lambda **options: ElasticGossipStrategy(asynchronous=True, **COMMON | options),
    "downpour": lambda **options: DownpourStrategy(**COMMON | options),
}


class Sorted(BatchSampler):
    def __iter__(self):
        return (sorted(batch) for batch in super().__iter__())


LOADERS = {
    "shuffled": lambda data, size: DataLoader(data, size, shuffle=True),
    "workers": lambda data, size: DataLoader(data, size, shuffle=True, num_workers=1),
    "own DistributedSampler": lambda data, size: DataLoader(data, size, sampler=DistributedSampler(data)),
    "another sampler": lambda data, size: DataLoader(data, size, sampler=SubsetRandomSampler(range(len(data)))),
    "own batch sampler": lambda data, size: DataLoader(
        data, batch_sampler=Sorted(DistributedSampler(data), size, drop_last=False)
    ),
    "drop_last": lambda data, size: DataLoader(data, size, shuffle=True, drop_last=True),
}


class Known(Linear):
    """Records the rows of each batch, by epoch."""

    def __init__(self, *sizes, rows=45, loader="shuffled", pauses=(0, 0, 0)):
        super().__init__()
        self.sizes, self.rows, self.loader, self.pauses = sizes, rows, loader, pauses

    def train_dataloader(self):
        return LOADERS[self.loader](Numbered(self.rows), self.sizes[self.global_rank])

    def val_dataloader(self):
        return DataLoader(regression(16), self.sizes[self.global_rank])

    def training_step(self, batch, batch_idx):
        torch.rand(len(batch[2]))  # as dropout, which leaves another random state for each size
        recorded(self).setdefault("epochs", {}).setdefault(self.current_epoch, []).append(batch[2].tolist())
        time.sleep(self.pauses[self.global_rank])
        return torch.nn.functional.mse_loss(self.layer(batch[0]).squeeze(1), batch[1])

    def on_validation_end(self):
        if not self.trainer.sanity_checking:
            recorded(self).setdefault("validated", []).append(self.trainer.current_epoch)


class Counting(Known):
    """A program in which every rank takes every step, with a collective in each step of a validation."""

    def training_step(self, batch, batch_idx):
        recorded(self).setdefault("steps", []).append((batch_idx, self.global_step, self.trainer.num_training_batches))
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx):
        self.log("val", self.all_gather(batch[1]).mean())


def train(folder, module, strategy, *callbacks, ckpt_path=None, **options):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "max_epochs": 2}
    quiet["enable_checkpointing"] = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    ranks, callbacks = len(module.sizes), [*callbacks, Recorder(folder)]
    trainer = pl.Trainer(accelerator="cpu", devices=ranks, strategy=strategy, callbacks=callbacks, **quiet | options)
    trainer.fit(module, ckpt_path=ckpt_path)
    return [torch.load(folder / f"rank_{rank}.pt", weights_only=False) for rank in range(ranks)]


def rows_in(ranks, epoch, batches=None):
    return sorted(row for rank in ranks for batch in rank["epochs"].get(epoch, [])[:batches] for row in batch)


def sizes_in(ranks, epoch):
    return [[len(batch) for batch in rank["epochs"][epoch]] for rank in ranks]


@pytest.mark.cases("auto-shuffled")
@pytest.mark.parametrize(
    ("scheme", "loader"),
    [*(("auto", name) for name in LOADERS), ("asynchronous", "shuffled"), ("downpour", "shuffled")],
)
def test_all_ranks_take_every_step_and_train_every_row_once(tmp_path, scheme, loader):
    ranks = train(tmp_path, Counting(6, 2, loader=loader), SCHEMES[scheme](), val_check_interval=0.5)
    steps = 5 if loader == "drop_last" else 6
    assert ranks[0]["steps"] == ranks[1]["steps"] == [(step % steps, step, steps) for step in range(2 * steps)]
    assert ranks[0]["validated"] == ranks[1]["validated"] == [0, 0, 1, 1]
    for epoch in range(2):
        assert sizes_in(ranks, epoch) == [([6] * 5 + [3])[:steps], [2] * steps]
        assert len(set(rows_in(ranks, epoch))) == (40 if loader == "drop_last" else 45)
    assert ranks[0]["epochs"][0] != ranks[0]["epochs"][1]
    assert ranks[0]["metrics"]["val"] == pytest.approx(float(regression(16).tensors[1].mean()))


class Budgeted(BatchSampler):
    """Has no ``batch_size``, as a sampler that fills a budget of tokens."""

    def __init__(self, sampler):
        self.sampler = sampler
        self.drop_last = False

    def __iter__(self):
        return iter(BatchSampler(self.sampler, 5, drop_last=False))

    def __len__(self):
        return len(BatchSampler(self.sampler, 5, drop_last=False))


class OnABudget(Counting):
    def train_dataloader(self):
        data = Numbered(self.rows)
        return DataLoader(data, batch_sampler=Budgeted(DistributedSampler(data)))


@pytest.mark.cases("auto")
@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_batch_sampler_needs_no_batch_size(tmp_path, scheme):
    ranks = train(tmp_path, OnABudget(4, 4, rows=48), SCHEMES[scheme]())
    assert rows_in(ranks, 0) == rows_in(ranks, 1) == list(range(48))


@pytest.mark.long
def test_a_step_has_the_rows_that_it_has_under_ddp(tmp_path):
    ddp = train(tmp_path, Counting(4, 4, rows=48), "ddp_fork")
    ours = train(tmp_path, Known(6, 2, rows=48), SCHEMES["auto"]())
    for epoch in range(2):
        assert all(rows_in(ours, epoch, steps) == rows_in(ddp, epoch, steps) for steps in range(1, 7))


@pytest.mark.long
def test_a_fixed_period_keeps_equal_shares_of_the_rows(tmp_path):
    ranks = train(tmp_path, Known(6, 2, rows=48), LocalSGDStrategy(period=2, **COMMON), limit_val_batches=0)
    assert sizes_in(ranks, 0) == [[6] * 4, [2] * 12]


RESUMES = {
    "the same sizes": (Counting(6, 2, rows=94), Counting(6, 2, rows=94)),
    "larger steps": (Counting(6, 2, rows=94), Counting(5, 10, rows=94)),
    "smaller steps": (Counting(6, 2, rows=94, loader="workers"), Counting(3, 2, rows=94, loader="workers")),
    "after the advice": (Counting(4, 4, rows=94), Counting(6, 2, rows=94)),
    "to equal sizes": (Known(6, 2, rows=94), Known(5, 5, rows=94)),
    "another rank": (Counting(6, 2, rows=94), Counting(4, 2, 1, rows=94)),
    "from on demand": (Known(4, 4, rows=96, pauses=(0.01, 0.03)), Known(6, 3, rows=96)),
    "from on demand, own sampler": (
        Known(4, 4, rows=96, pauses=(0.01, 0.03), loader="own DistributedSampler"),
        Known(6, 3, rows=96, loader="own DistributedSampler"),
    ),
}


class Saving(ModelCheckpoint):
    """Saves every ``every_n_train_steps``, and records how many batches of the epoch this rank had trained by then."""

    def __init__(self, folder, **options):
        super().__init__(folder, "{step}", save_top_k=-1, **options)

    def on_save_checkpoint(self, trainer, module, checkpoint):
        trained = recorded(module)["epochs"][max(recorded(module)["epochs"])]
        recorded(module).setdefault("saved", {})[checkpoint["global_step"]] = [row for rows in trained for row in rows]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Resuming all ranks from the consensus model")
@pytest.mark.parametrize("case", RESUMES)
def test_a_resume_in_mid_epoch_trains_the_rows_that_are_left(tmp_path, case):
    first, second = RESUMES[case]
    strategy = SCHEMES["auto"](load_balancing="on demand" in case)
    before = train(tmp_path, first, strategy, Saving(tmp_path, every_n_train_steps=17))
    after = train(tmp_path, second, SCHEMES["auto"](), ckpt_path=tmp_path / "step=17.ckpt", max_epochs=3)
    saved = [row for rank in before for row in rank["saved"][17]]
    assert set(rows_in(after, 1) + saved) == set(range(first.rows))
    # on demand, the clock decides how many are left; a last step with fewer rows than ranks repeats some
    last = (first.rows - len(saved)) % sum(second.sizes)
    assert len(rows_in(after, 1) + saved) == first.rows + (max(0, len(second.sizes) - last) if last else 0)
    assert rows_in(after, 2) == list(range(first.rows))
    assert all(rank["validated"] == [1, 2] for rank in after)
    assert len({len(rank["epochs"][1]) for rank in after}) == 1


@pytest.mark.long
def test_a_resumed_epoch_can_be_saved_and_resumed_again(tmp_path):
    saved, path = [], None
    for sizes, step in (((6, 2), 3), ((2, 3), 7), ((9, 1), 100)):
        saving = Saving(tmp_path, every_n_train_steps=step)
        ranks = train(tmp_path, Counting(*sizes, rows=94), SCHEMES["auto"](), saving, ckpt_path=path, max_epochs=1)
        saved += [row for rank in ranks for row in rank["saved"][step]] if step < 100 else rows_in(ranks, 0)
        path = tmp_path / f"step={step}.ckpt"
    assert sorted(saved) == list(range(94))


@pytest.mark.long
@pytest.mark.parametrize("sizes", [(3, 1), (12, 4)], ids=["smaller steps", "larger steps"])
@pytest.mark.parametrize(
    "when",
    [{"every_n_train_steps": 6}, {"save_on_train_epoch_end": False}, {"save_on_train_epoch_end": True}],
    ids=["last batch", "validation", "epoch"],
)
def test_a_resume_at_the_end_of_an_epoch_trains_whole_epochs(tmp_path, when, sizes):
    train(tmp_path, Counting(6, 2, rows=48), SCHEMES["auto"](), Saving(tmp_path, **when), max_epochs=1)
    after = train(
        tmp_path, Counting(*sizes, rows=48), SCHEMES["auto"](), ckpt_path=tmp_path / "step=6.ckpt", max_epochs=3
    )
    assert [rows_in(after, epoch) for epoch in range(3)] == [[], list(range(48)), list(range(48))]


class Returning(Known):
    """Has the batch size ``after`` in a process that replaces a lost one."""

    def __init__(self, *sizes, after):
        super().__init__(*sizes, rows=168, pauses=(0.05, 0.05))
        self.after = after

    def train_dataloader(self):
        if self.trainer.strategy.coordinator.incarnation:
            self.sizes = (*self.sizes[:-1], self.after)
        return super().train_dataloader()

    def on_train_epoch_end(self):
        has_whole_epoch = self.trainer.strategy.coordinator.incarnation and len(recorded(self).get("epochs", ())) > 1
        self.trainer.should_stop = any(self.trainer.strategy.gather(has_whole_epoch))


@pytest.mark.long
@pytest.mark.faults
def test_the_remaining_ranks_divide_all_rows_from_the_next_epoch_on(tmp_path):
    torch.save({"epochs": {}}, tmp_path / "rank_1.pt")
    fault = OnceOnly(1, hook="on_train_batch_end", epoch=0, batch=2)
    first, _, last = train(
        tmp_path, Counting(6, 4, 2, rows=96), SCHEMES["auto"](min_replicas=1), fault, limit_val_batches=0
    )
    assert first["steps"] == last["steps"]
    assert sizes_in([first, last], 1) == [[6] * 12, [2] * 12]
    assert rows_in([first, last], 1) == list(range(96))


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize(
    ("before", "after"), [(2, 2), (2, 1), (6, 2)], ids=["its size", "a smaller one", "equal before"]
)
def test_a_rank_joins(tmp_path, before, after):
    module, fault = Returning(6, before, after=after), OnceOnly(1, hook="on_validation_start", epoch=0)
    ranks = train(tmp_path, module, SCHEMES["auto"](min_replicas=1, restarts=1), fault, max_epochs=20)
    whole = max(ranks[1]["epochs"])
    assert rows_in(ranks, whole) == list(range(168))
    assert sizes_in(ranks, whole) == [[size] * (168 // (6 + after)) for size in (6, after)]
    torch.testing.assert_close(ranks[0]["state"], ranks[1]["state"], rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.faults
def test_a_rank_that_joins_in_the_same_epoch_trains_the_rows_that_the_others_leave_it(tmp_path):
    module, fault = Returning(3, 1, after=1), OnceOnly(1, hook="on_train_batch_end", epoch=0, batch=2)
    module.rows = 600
    ranks = train(tmp_path, module, SCHEMES["auto"](min_replicas=1, restarts=1), fault, max_epochs=1)
    assert len(ranks[1]["epochs"][0]) > 0
    assert len(rows_in(ranks, 0)) == len(set(rows_in(ranks, 0)))


# -- the advice --------------------------------------------------------------------------------------------------------


def said_by(folder, module, strategy):
    handler = logging.FileHandler(folder / "said.txt")
    logging.getLogger("lightning_gossip").addHandler(handler)
    try:
        train(folder, module, strategy, max_epochs=1, limit_val_batches=0)
    finally:
        logging.getLogger("lightning_gossip").removeHandler(handler)
        handler.close()
    return (folder / "said.txt").read_text().splitlines()


@pytest.mark.long
@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_slow_rank_gets_one_warning_with_the_sizes(tmp_path, monkeypatch, scheme):
    monkeypatch.setattr(stragglers, "WINDOW_SECONDS", 0)
    [said] = said_by(tmp_path, Counting(2, 2, rows=4 * 60, pauses=(0, 0.1)), SCHEMES[scheme]())
    sizes = r"[34] on rank 0, 1 on rank 1"
    assert re.fullmatch(
        r"Waiting for rank 1 costs \d+% of the time, because every rank takes every step\."
        rf" Set `batch_size` to {sizes}; or set `load_balancing=True`\.",
        said,
    )


@pytest.mark.long
@pytest.mark.parametrize(
    "module",
    [
        Counting(2, 2, rows=4 * 60, pauses=(0.1, 0.1)),
        Counting(3, 1, rows=4 * 60, pauses=(0.1, 0.1)),
    ],
    ids=["equal nodes", "sizes that suit"],
)
def test_nothing_is_said_if_no_rank_waits(tmp_path, monkeypatch, module):
    monkeypatch.setattr(stragglers, "WINDOW_SECONDS", 0)
    assert said_by(tmp_path, module, SCHEMES["auto"]()) == []


def sizes_with(size, **loader):
    """Return the batch sizes of two ranks that have loaded the same data."""
    membership = SimpleNamespace(place=SimpleNamespace(rank=0, world_size=2), members=(0, 1))
    membership.gather = lambda own, reason: [own, own | {"rank": 1}]
    sizes = BatchSizes(pl.Trainer(accelerator="cpu", logger=False), membership, True, lambda key: {})
    sizes.divide(DataLoader(range(99), size, **loader))
    return sizes


def test_the_advice_keeps_the_rows_of_a_step_and_begins_at_a_tenth():
    sizes = sizes_with(32, sampler=DistributedSampler(range(99), 2, 0))
    assert sizes.advice({0: 0.3, 1: 0.1}, may_balance=False) == (
        "Waiting for rank 0 costs 50% of the time, because every rank takes every step."
        " Set `batch_size` to 16 on rank 0, 48 on rank 1."
    )
    assert sizes.advice({0: 1, 1: 1.2}, True) == ""
    assert "costs 11%" in sizes.advice({0: 1, 1: 1.25}, True)


def test_ranks_with_their_own_data_are_told_to_divide_that_too():
    assert (
        sizes_with(4)
        .advice({0: 1, 1: 3}, False)
        .endswith("Give data and batch sizes in the proportion 6 on rank 0, 2 on rank 1.")
    )


def test_the_advice_never_names_the_present_sizes():
    sizes = sizes_with(1, sampler=DistributedSampler(range(99), 2, 0))
    assert sizes.advice({0: 1, 1: 1.5}, may_balance=True).endswith("step. Set `load_balancing=True`.")
    assert sizes.advice({0: 1, 1: 1.5}, may_balance=False) == ""
