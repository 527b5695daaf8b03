"""Validation, checkpoints and limits with ranks of unequal speed, and epochs that end with the first finished rank."""

import logging
from pathlib import Path
from typing import Any

import pytest
from helpers.load_balancing import SLOW, Numbered, Rows, Walk, alike, batches, downpour, late_batches, samples, train
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.trainer.epochs.modes import who_waited

pytestmark = pytest.mark.forks


@pytest.mark.long
@pytest.mark.parametrize("interval", [0.25, 0.34, 1.0])
def test_validation_intervals_as_fractions_of_an_epoch(tmp_path: Path, interval: float) -> None:
    results = train(tmp_path, Walk(400), ticks=SLOW, val_check_interval=interval, max_epochs=2)
    alike(results)
    for epoch in range(2):
        assert samples(results, epoch) == list(range(400))
        seen = [step for number, step in results[0]["validated"] if number == epoch]
        assert len(seen) == {0.25: 4, 0.34: 2, 1.0: 1}[interval], "every 12, 17 or 50 of 50 steps, as under DDP"


@pytest.mark.long
def test_the_first_rank_at_a_step_triggers_validations_and_checkpoints(tmp_path: Path) -> None:
    callbacks = [
        ModelCheckpoint(tmp_path / "a", filename="{step}", every_n_train_steps=20, save_top_k=-1),
        ModelCheckpoint(tmp_path / "b", filename="{step}", every_n_train_steps=30, save_top_k=-1),
    ]
    results = train(tmp_path, Walk(400), ticks=SLOW, callbacks=callbacks, val_check_interval=20, max_epochs=1)
    alike(results)
    assert samples(results, 0) == list(range(400))
    assert results[0]["validated"] == [(0, 20), (0, 40)]
    assert results[0]["saved"] == [20, 30, 40]
    assert {path.name for path in (tmp_path / "a").glob("*.ckpt")} >= {"step=20.ckpt", "step=40.ckpt"}
    assert {path.name for path in (tmp_path / "b").glob("*.ckpt")} >= {"step=30.ckpt"}


@pytest.mark.long
def test_validations_by_batches_across_epochs(tmp_path: Path) -> None:
    results = train(tmp_path, Walk(160), ticks=SLOW, val_check_interval=15, check_val_every_n_epoch=None, max_epochs=2)
    alike(results)
    assert len(results[0]["validated"]) >= 2
    assert all(step % 15 == 0 for _, step in results[0]["validated"])


@pytest.mark.long
@pytest.mark.parametrize("ends", ["all", "first"])
def test_max_steps_does_not_wait_for_the_steps_of_a_slow_rank(tmp_path: Path, ends: str) -> None:
    strategy = downpour(load_balancing=ends == "all", epoch_ends=ends)
    results = train(tmp_path, Walk(800), strategy, ticks=(25, 1, 1), devices=3, max_steps=40, val_check_interval=20)
    alike(results)
    assert (results[0]["global_step"], results[0]["validated"]) == (40, [(0, 20), (0, 40)])
    counts = batches(results, 0)
    assert sum(counts) == 120 if ends == "all" else 40 in counts[1:]
    assert counts[0] < 20


@pytest.mark.long
def test_accumulation_windows(tmp_path: Path) -> None:
    checkpoint = ModelCheckpoint(tmp_path / "a", filename="{step}", every_n_train_steps=5, save_top_k=-1)
    results = train(
        tmp_path, Walk(200), ticks=SLOW, callbacks=[checkpoint], accumulate_grad_batches=3, val_check_interval=10,
        max_epochs=2,
    )  # fmt: skip
    alike(results)
    for epoch in range(2):
        assert samples(results, epoch) == list(range(200))


@pytest.mark.long
@pytest.mark.parametrize("load_balancing", [True, None])
def test_should_stop_on_one_rank_stops_all_ranks(tmp_path: Path, load_balancing: Any) -> None:
    class Stop(Callback):
        def on_train_batch_end(self, trainer: Any, *args: Any) -> None:
            trainer.should_stop |= trainer.global_rank == 1 and trainer.global_step >= 10  # it may pass step 10

    results = train(
        tmp_path, Walk(2000, (0.002,) * 4), downpour(load_balancing=load_balancing), callbacks=[Stop()], max_epochs=5
    )
    alike(results)
    assert results[0]["epoch"] == 1


@pytest.mark.long
@pytest.mark.parametrize("rows", [96, 90], ids=["even", "uneven"])
def test_a_collective_in_every_step_gives_all_ranks_equally_many_batches(tmp_path: Path, rows: int) -> None:
    class Pooled(Walk):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            loss = super().training_step(batch, batch_idx)
            self.all_gather(loss)
            return loss

    results = train(tmp_path, Pooled(rows), val_check_interval=0.25, max_epochs=2)
    alike(results)
    assert len(results[0]["validated"]) >= 8
    for epoch in range(2):
        assert batches(results, epoch) == [12] * 4
        seen = samples(results, epoch)
        assert set(seen) == set(range(rows))
        assert len(seen) == rows + -rows % 4, "padded as by DistributedSampler"


# -- fixed shards -----------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_an_epoch_can_end_with_the_first_finished_rank(tmp_path: Path) -> None:
    results = train(tmp_path, Walk(320), downpour(load_balancing=False, epoch_ends="first"), ticks=SLOW, max_epochs=2)
    alike(results)
    for epoch in range(2):
        counts = batches(results, epoch)
        assert max(counts) == 40
        assert counts[0] < 30
        assert late_batches(results, epoch) <= 3, "the batch in progress, the one at the gate, and the last one"
        assert all(result["lasts"][epoch] for result in results)
    assert [epoch for epoch, _ in results[0]["validated"]] == [0, 1]


@pytest.mark.long
def test_a_synchronous_epoch_can_end_with_the_first_finished_rank(tmp_path: Path) -> None:
    strategy = ElasticGossipStrategy(period=8, epoch_ends="first", start_method="fork", timeout=TIMEOUT)

    class Uneven(Walk):
        def train_dataloader(self) -> Any:
            return DataLoader(Numbered(60 if self.trainer.global_rank == 1 else 400), 2)

    results = train(
        tmp_path, Uneven(pauses=(0.02,) * 3), strategy, devices=3, use_distributed_sampler=False, max_epochs=2
    )
    alike(results, "step")
    for epoch in range(2):
        counts = batches(results, epoch)
        assert counts[1] == 30
        assert max(counts) < 60


@pytest.mark.long
def test_an_epoch_of_iterable_data_can_end_with_the_first_finished_rank(tmp_path: Path) -> None:
    class Long(Walk):
        def train_dataloader(self) -> Any:
            return DataLoader(Rows(100), 2)

    results = train(tmp_path, Long(), downpour(load_balancing=None, epoch_ends="first"), ticks=SLOW, max_epochs=2)
    for epoch in range(2):
        counts = batches(results, epoch)
        assert max(counts) == 50
        assert counts[0] < 40
        assert all(result["lasts"][epoch] for result in results)


@pytest.mark.long
def test_the_log_names_the_waiting_ranks_and_the_slow_rank(tmp_path: Path) -> None:
    class Lines(logging.Handler):
        def __init__(self, folder: Path) -> None:
            super().__init__()
            self.folder = folder

        def emit(self, record: logging.LogRecord) -> None:
            with (self.folder / "lines").open("a") as file:
                file.write(record.getMessage() + "\n")

    class Longer(Walk):
        def train_dataloader(self) -> Any:
            return DataLoader(Numbered(40 if self.global_rank else 42), 2)

    handler = Lines(tmp_path)
    logging.getLogger("lightning_gossip").addHandler(handler)
    try:
        train(
            tmp_path,
            Longer(160, (0.1, 0, 0, 0)),
            downpour(load_balancing=False),
            max_epochs=2,
            use_distributed_sampler=False,
        )
    finally:
        logging.getLogger("lightning_gossip").removeHandler(handler)
    lines = [line for line in (tmp_path / "lines").read_text().splitlines() if "waited" in line]
    assert [line.split(":")[0] for line in lines] == ["epoch 0", "epoch 1"], "one line per epoch, from one rank"
    assert all("ranks 1, 2, 3 waited up to" in line and "for rank 0" in line for line in lines)
    assert all("`epoch_ends='first'`" in line for line in lines)


def test_only_long_waits_are_reported() -> None:
    assert who_waited({0: 0.0, 1: 1.0, 2: 0.9}, 11.0) is None
    assert who_waited({0: 0.3, 1: 0.35, 2: 0.3}, 2.5) is None, "the barrier itself takes this long"
    line = who_waited({0: 0.0, 1: 40.0, 2: 39.0, 3: 5.0}, 60.0)
    assert line is not None
    assert line.startswith("ranks 1, 2 waited up to 40.0 s for rank 0, 67% of the epoch")
    assert who_waited({0: 2.0, 1: 42.0, 2: 41.0, 3: 7.0}, 60.0) == line
