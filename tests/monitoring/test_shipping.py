"""The scalars of all nodes reach rank 0's log folder."""

import os
import shutil
import signal
import threading
import time
from unittest.mock import Mock

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from helpers.forked_fit import Linear, fit, regression
from helpers.forked_ranks import fork
from helpers.logged_curves import scalars
from helpers.ports import free_port
from helpers.waiting import LIMIT, TIMEOUT, until
from tensorboard.backend.event_processing.event_file_loader import EventFileLoader
from torch.distributed import DistNetworkError, HashStore
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, GossipMonitor, RankTensorBoardLogger
from lightning_gossip.monitoring import shipping
from lightning_gossip.monitoring.shipping import QueueingWriter, Receiver, Sender, Shipping
from lightning_gossip.tools.event_files import read_run


@pytest.fixture
def writer(tmp_path, monkeypatch):
    monkeypatch.setattr(shipping, "QUEUE_LENGTH", 5)
    with QueueingWriter(str(tmp_path / "far" / "rank_1")) as writer:
        yield writer


@pytest.fixture
def receiver(tmp_path):
    receiver = Receiver(str(tmp_path / "near"), 2)
    yield receiver
    receiver.close()


def test_every_kind_of_scalar_arrives_as_it_was_written(tmp_path, writer, receiver):
    for step, value in enumerate([1, np.array([0.1]), torch.tensor(2.5, requires_grad=True), float("inf")]):
        writer.add_scalar("loss", value, np.int64(step))
    writer.add_scalars("parts", {"a": torch.tensor(3)}, 7)
    writer.flush()
    Sender(1, writer).finish(store := HashStore())
    receiver.finish(store)
    assert scalars(tmp_path / "near/rank_1", "loss") == scalars(tmp_path / "far/rank_1", "loss") != []
    assert scalars(tmp_path / "near/rank_1/parts_a", "parts") == [(7, 3)]
    assert store.num_keys() == 0


def test_only_a_file_without_events_is_removed(tmp_path):
    with QueueingWriter(str(tmp_path / "both")) as used:
        used.add_text("note", "kept")
        used.remove_if_unused()
    kept = list(tmp_path.glob("both/*"))
    for folder in ("both", "alone"):
        QueueingWriter(str(tmp_path / folder)).remove_if_unused()
    assert len(kept) == 1
    assert sorted(tmp_path.rglob("*")) == [tmp_path / "alone", tmp_path / "both", *kept]


def test_a_script_may_have_removed_the_folder_of_an_unused_file(tmp_path):
    writer = QueueingWriter(str(tmp_path / "gone"))
    shutil.rmtree(tmp_path / "gone")
    writer.remove_if_unused()
    assert not list(tmp_path.iterdir())


def test_the_copy_is_purged_once_like_the_original(tmp_path):
    with QueueingWriter(str(tmp_path / "far"), filename_suffix=".mine", purge_step=3) as writer:
        for step in (3, 4):  # as in `fit` and then `test`
            writer.add_scalar("loss", 1.0, step)
            Sender(1, writer).finish(store := HashStore())
            (receiver := Receiver(str(tmp_path / "near"), 2)).finish(store)
            receiver.close()
    events = [event for file in tmp_path.glob("near/rank_1/*") for event in EventFileLoader(str(file)).Load()]
    assert [event.step for event in events if event.HasField("session_log")] == [3]


def test_memory_is_bounded_while_rank_0_is_away(tmp_path, writer, receiver, caplog):
    sender, store = Sender(1, writer), HashStore()
    for step in range(100):
        writer.add_scalar("loss", step, step)
        sender.transfer(store)
    assert (store.num_keys(), len(writer.queue)) == (1, 5)
    sender.finish(store)
    receiver.finish(store)
    assert [step for step, _ in scalars(tmp_path / "near/rank_1", "loss")] == [0, 95, 96, 97, 98, 99]
    assert caplog.text.count("its curves have a gap") == 1


def test_a_shared_disk_that_shows_files_late_keeps_no_duplicates(tmp_path, writer, receiver):
    sender, store = Sender(1, writer), HashStore()
    writer.add_scalar("loss", 1, 1)
    sender.transfer(store)
    receiver.transfer(store)
    assert scalars(tmp_path / "near/rank_1", "loss") == [(1, 1)]
    writer.add_scalar("loss", 2, 2)
    writer.flush()
    shutil.copytree(tmp_path / "far", tmp_path / "near", dirs_exist_ok=True)
    sender.transfer(store)
    receiver.transfer(store)
    assert scalars(tmp_path / "near/rank_1", "loss") == [(1, 1), (2, 2)]


def test_a_restarted_rank_continues_its_curve(tmp_path, receiver):
    store = HashStore()
    for step in range(2):
        with QueueingWriter(str(tmp_path / "far")) as writer:
            writer.add_scalar("loss", step, step)
            Sender(1, writer).finish(store)
        receiver.transfer(store)
    assert scalars(tmp_path / "near/rank_1", "loss") == [(0, 0), (1, 1)]


def test_a_silent_store_blocks_neither_logging_nor_the_end(writer, monkeypatch, caplog):
    monkeypatch.setattr(shipping, "FLUSH_TIMEOUT", 0.01)
    answers = threading.Event()
    running = Shipping(Sender(1, writer), lambda: answers.wait(LIMIT) and HashStore(), "metrics")
    writer.add_scalar("loss", 0, 0)
    running.finish()
    answers.set()
    assert "did not reach rank 0" in caplog.text


@pytest.mark.parametrize("error", [OSError("No space left on device"), DistNetworkError("Broken pipe")], ids=str)
def test_an_error_ends_only_the_shipping(error, caplog):
    endpoint = Mock(finish=Mock(side_effect=error))
    with caplog.at_level("DEBUG", shipping.log.name):
        Shipping(endpoint, HashStore, "metrics").finish()
        until(lambda: endpoint.close.called)
    [level] = [record.levelname for record in caplog.records if str(error) in record.message]
    assert level == ("WARNING" if isinstance(error, OSError) else "DEBUG"), "the run itself reports a lost store"


def test_a_subclass_with_its_own_writer_is_warned_about(as_process, tmp_path):
    class Custom(RankTensorBoardLogger):
        experiment = Mock()

    strategy = Mock(world_size=2, num_processes=1, **{"running.membership.place.rank": 1})
    with pytest.warns(UserWarning, match="Custom has its own writer, so its scalars stay on this node"):
        Custom(tmp_path)._start_shipping(strategy)


class LogsRank(Linear):
    def training_step(self, batch, batch_idx):
        self.log("rank", float(self.global_rank))
        return super().training_step(batch, batch_idx)


@pytest.mark.forks
@pytest.mark.cases("own disks-None")
@pytest.mark.parametrize("min_replicas", [None, 1])
@pytest.mark.parametrize("disks", ["ab", "aa", "aab"], ids=["own disks", "shared", "mixed"])
def test_rank_0s_folder_has_each_scalar_of_every_node_once(tmp_path, monkeypatch, disks, min_replicas):
    monkeypatch.setattr(shipping, "INTERVAL", 0.02)
    port, near = free_port(), tmp_path / "a/logs/version_0"

    class Watching(LogsRank):
        def on_train_epoch_start(self):
            if self.current_epoch == 1:  # the curves arrive during training
                until(lambda: scalars(near / f"rank_{self.global_rank}", "rank"), look=0.05)

    def node(rank):
        (disk := tmp_path / disks[rank]).mkdir(exist_ok=True)
        os.chdir(disk)
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), NODE_RANK=str(rank))
        trainer = pl.Trainer(
            strategy=ElasticGossipStrategy(period=2, min_replicas=min_replicas),
            accelerator="cpu",
            devices=1,
            num_nodes=len(disks),
            max_epochs=2,
            logger=RankTensorBoardLogger("logs", name=None, version=0),
            log_every_n_steps=1,
            callbacks=[GossipMonitor(every_n_steps=2)],
        )
        trainer.fit(module := Watching(), loader := DataLoader(regression(), 4), loader)
        trainer.test(module, loader)
        assert "metrics" not in [thread.name for thread in threading.enumerate()]

    assert fork(node, len(disks)) == [0] * len(disks)
    run = read_run(near)
    for rank, disk in enumerate(disks):
        own, copy = tmp_path / disk / f"logs/version_0/rank_{rank}", near / f"rank_{rank}"
        assert scalars(copy, "rank") == [(step, rank) for step in range(24 // len(disks))]
        for tag in ("val_loss", "test_loss"):
            assert scalars(copy, tag) == scalars(own, tag) != []
    assert list(run.last("rank")) == list(range(len(disks)))


class LosesRankZero(LogsRank):
    def on_train_batch_end(self, *args):
        time.sleep(0.01)
        if self.global_rank == 0 and self.global_step == 3:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_train_epoch_end(self):
        strategy = self.trainer.strategy
        self.trainer.should_stop = strategy.reduce_boolean_decision(strategy.joined > 0)


@pytest.mark.forks
@pytest.mark.faults
@pytest.mark.long
def test_ranks_keep_their_folders_after_a_failover(tmp_path):
    strategy = ElasticGossipStrategy(min_replicas=1, restarts=1, start_method="fork", timeout=TIMEOUT)
    logger = RankTensorBoardLogger(tmp_path, name=None)
    fit(tmp_path, LosesRankZero(), strategy, logger=logger, log_every_n_steps=1, max_epochs=500)
    for rank in range(2):
        assert {value for _, value in scalars(tmp_path / f"version_0/rank_{rank}", "rank")} == {rank}
