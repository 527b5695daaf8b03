"""A script that calls the Trainer many times, or trains many epochs, holds no more resources than after a few."""

import gc
import os
import re

import lightning.pytorch as pl
import psutil
import pytest
import torch.distributed as dist
from helpers.forked_fit import Linear, regression
from helpers.forked_ranks import run_processes
from helpers.waiting import until
from torch.distributed import Store
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, LocalSGD, LocalSGDStrategy
from lightning_gossip.coordination.store import connections
from lightning_gossip.coordination.store.connections import Connections
from lightning_gossip.coordination.store.watch import tcp_store_of

pytestmark = pytest.mark.forks

long = pytest.mark.long


def trainer(folder, strategy, **options):
    os.environ.update(NODE_RANK=str(dist.get_rank()), LOCAL_RANK="0")
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "default_root_dir": folder}
    return pl.Trainer(
        accelerator="cpu", devices=1, num_nodes=dist.get_world_size(), strategy=strategy, **quiet, **options
    )


def data():
    return DataLoader(regression(16), 2)


def store():
    return tcp_store_of(dist.distributed_c10d._get_default_store())


def lasting_keys():
    """Count all keys but the last call's, which the next one deletes. Their number depends on half-opened links."""
    calls = [re.search(r"lightning_gossip/(?:plain/)?(\d+)/", key) for key in store().list_keys()]
    assert len({call[1] for call in calls if call}) == 1, "keys of an earlier call remain"
    return calls.count(None)


def validate(folder, **arguments):
    trainer(folder, LocalSGDStrategy(**arguments)).validate(Linear(), data(), verbose=False)


def fit(folder, strategy, **arguments):
    trainer(folder, strategy(period=2, **arguments), max_epochs=1, enable_checkpointing=False).fit(Linear(), data())


def loop(folder, **arguments):
    with LocalSGD(Linear(), period=1, **arguments) as replicas, replicas.step():
        pass


@pytest.mark.cases("fit")
@pytest.mark.parametrize(
    ("ranks", "call", "arguments"),
    [
        (4, validate, {"replica_size": 2}),
        (2, fit, {"strategy": ElasticGossipStrategy}),
        pytest.param(2, fit, {"strategy": ElasticGossipStrategy, "asynchronous": True}, marks=long),
        pytest.param(4, fit, {"strategy": LocalSGDStrategy, "replica_size": 2}, marks=long),
        (2, loop, {}),
    ],
    ids=["validate", "fit", "asynchronous", "replica_size", "loop"],
)
def test_calls_leave_no_threads_descriptors_or_keys(tmp_path, ranks, call, arguments):
    def body(rank):
        gc.disable()  # in a large program it runs too rarely to close connections
        held = []
        for _ in range(4):
            call(tmp_path, **arguments)
            dist.barrier()
            process = psutil.Process()
            sockets = sum(bool(connection.raddr) for connection in process.net_connections("tcp"))
            held.append((process.num_threads(), process.num_fds(), sockets, lasting_keys()))
            dist.barrier()
        return held

    for held in run_processes(tmp_path, ranks, body):
        # a leak grows with every call; a thread may still be ending after one of them
        for series in zip(*held, strict=True):
            assert min(series[2:]) <= max(series[:2]), held


@pytest.mark.long
@pytest.mark.parametrize("strategy", [lambda: ElasticGossipStrategy(asynchronous=True), DownpourStrategy])
def test_epochs_leave_no_keys(tmp_path, strategy):
    class Counted(Linear):
        def on_train_epoch_start(self):
            until(lambda: not self.trainer.strategy.coordinator._poller.obsolete)  # a helper thread deletes them
            self.trainer.strategy.barrier()
            numbers = [int(key.split("/meet/")[1].split("/")[0]) for key in store().list_keys() if "/meet/" in key]
            # the list before this barrier's is being deleted, and the other rank may be at the next one
            self.waits.append(sum(number < self.trainer.strategy.coordinator._barriers - 1 for number in numbers))
            self.trainer.strategy.barrier()

    def body(rank):
        module = Counted()
        module.waits = []
        trainer(tmp_path, strategy(), max_epochs=4).fit(module, data(), data())
        return module.waits

    for waits in run_processes(tmp_path, 2, body):
        assert waits[-1] <= waits[1], waits


def test_a_store_that_cannot_list_its_keys_keeps_them() -> None:
    class Unlisted(Store):
        pass

    store = Unlisted()
    for prefix in ("first", "second"):
        Connections(store, prefix).release(deletes=True)
    assert connections._left[store].prefixes[-1] == "second"
