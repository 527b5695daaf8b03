"""Fits without the launcher, in which the last rank's connections break or slow down while all processes live."""

import os
import re
import threading
import time
from datetime import timedelta
from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from helpers.failing_fits import emergencies
from helpers.network_nodes import over_links
from helpers.own_nodes import logs_of, run_nodes
from helpers.proxied_links import ProxiedLinks
from helpers.waiting import LOST_AFTER, TIMEOUT, until
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

from benchmarks.shared.proxy import FaultyProxy
from lightning_gossip import GossipMonitor

pytestmark = [pytest.mark.forks, pytest.mark.faults]

SCHEMES = ["elastic, period", "pull", "push", "asynchronous", "local sgd", "diloco, auto", "downpour, every step"]
FAMILIES = ["elastic, period", "asynchronous", "local sgd", "downpour, every step"]
SHORT = timedelta(seconds=8)  # not a hang guard


class Drift(pl.LightningModule):
    """Each step adds 1 to all weights. The last rank calls ``script``, a generator, once per step until it ends."""

    def __init__(self, size, script):
        super().__init__()
        self.weight, self.mean = torch.nn.Parameter(torch.zeros(size, dtype=torch.float64)), MeanMetric()
        self.steps, self.script, self.is_done = 0, script(self), False

    def training_step(self, batch, index):
        time.sleep(0.02)
        self.steps += 1
        if self.global_rank == self.trainer.world_size - 1 and next(self.script, "done") == "done":
            self.is_done = self.trainer.should_stop = True
        self.mean(self.weight[0].detach())
        self.log("weight", self.mean, on_step=False, on_epoch=True)
        return -self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)

    def exchanges(self, count):
        exchange = self.trainer.strategy.running.exchange
        goal = exchange.completed + count
        while exchange.completed < goal:
            yield


def fit(folder, scheme, script, nodes="ab", network=ProxiedLinks, size=50_000, **options):
    """Return each rank's result. ``script`` gets the module and the result of ``network``."""

    def body(rank):
        proxy = network() if rank == len(nodes) - 1 else None
        strategy = over_links(scheme, **{"timeout": TIMEOUT} | options)
        trainer = pl.Trainer(
            accelerator="cpu",
            devices=1,
            num_nodes=len(nodes),
            strategy=strategy,
            max_epochs=1,
            logger=CSVLogger("."),
            callbacks=[ModelCheckpoint("saved"), GossipMonitor(5)],
            enable_progress_bar=False,
        )
        trainer.fit(model := Drift(size, lambda module: script(module, proxy)), DataLoader(range(100_000)))
        assert model.is_done or proxy is None
        assert not strategy.changes
        return model.weight.detach(), model.steps

    return run_nodes(folder, nodes, body)


def trains(folder, scheme, script, **options):
    """Check that all ranks end with one model, and return their logs."""
    results = fit(folder, scheme, script, **options)
    logs = "".join(logs_of(folder, rank) for rank in range(len(results)))
    assert None not in results, logs
    weights, steps = zip(*results, strict=True)
    assert all(torch.equal(weights[0], other) for other in weights)
    assert weights[0].min() > 0
    if "downpour" in scheme:
        assert weights[0].unique().tolist() == [sum(steps)], "each push is applied once"
    return logs


def faults(kind, times=1):
    def script(module, proxy):
        yield from module.exchanges(2)
        for _ in range(times):
            proxy.inject(kind) if isinstance(proxy, ProxiedLinks) else getattr(proxy, kind)()
            yield from module.exchanges(4)

    return script


def proxied_store():
    proxy = FaultyProxy(int(os.environ["MASTER_PORT"]))
    os.environ["MASTER_PORT"] = str(proxy.port)
    return proxy


@pytest.mark.cases("downpour, every step")
@pytest.mark.parametrize("scheme", SCHEMES)
def test_exchanges_go_on_after_resets(tmp_path, scheme):
    trains(tmp_path, scheme, faults("reset", 3), min_replicas=1, lost_after=LOST_AFTER)


@pytest.mark.long
@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_forgotten_link_is_replaced_long_before_the_timeout(tmp_path, scheme):
    logs = trains(tmp_path, scheme, faults("forget"), min_replicas=1, lost_after=SHORT)
    assert "did not end" not in logs


@pytest.mark.cases("local sgd")
@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_rank_reconnects_to_the_store(tmp_path, scheme):
    logs = trains(tmp_path, scheme, faults("reset", 3), network=proxied_store, min_replicas=1, lost_after=LOST_AFTER)
    assert "was interrupted, and has been replaced" in logs


@pytest.mark.long
@pytest.mark.parametrize("scheme", FAMILIES)
def test_forgotten_connections_to_the_store_are_replaced_before_the_rank_is_lost(tmp_path, scheme):
    trains(tmp_path, scheme, faults("forget"), network=proxied_store, min_replicas=1, lost_after=1.5 * SHORT)


@pytest.mark.long
@pytest.mark.parametrize(
    ("scheme", "network", "cause"),
    [
        ("elastic, period", ProxiedLinks, r"lost its partner rank \d"),
        ("local sgd", ProxiedLinks, r"lost rank \d in the all-reduce"),
        ("downpour, every step", ProxiedLinks, r"worker 1 lost parameter server shard 0 \(127"),
        ("elastic, period", proxied_store, r"store at 127.0.0.1:\d+ has broken, although the store is running"),
    ],
)
def test_without_min_replicas_all_ranks_save_and_name_the_connection(tmp_path, scheme, network, cause):
    def script(module, proxy):
        yield from faults("reset")(module, proxy)
        yield from module.exchanges(float("inf"))

    assert fit(tmp_path, scheme, script, network=network) == [None, None]
    for rank, node in enumerate("ab"):
        assert re.search(cause, logs_of(tmp_path, rank)), logs_of(tmp_path, rank)
        assert emergencies(tmp_path / node)


@pytest.mark.long
@pytest.mark.parametrize("elastic", [{}, {"min_replicas": 1, "lost_after": SHORT}], ids=["fixed", "elastic"])
@pytest.mark.parametrize("scheme", [*FAMILIES, "push"])
def test_a_transfer_outlasts_the_timeout_when_the_bandwidth_falls_to_a_twentieth(tmp_path, scheme, elastic):
    def script(module, proxy):
        yield from module.exchanges(2)
        proxy.set(rate=100_000)
        goal = proxy.forwarded + 100_000 * 2.5 * SHORT.total_seconds()
        threading.Thread(target=lambda: (until(lambda: proxy.forwarded > goal, look=0.1), proxy.set(rate=None))).start()
        while proxy.forwarded <= goal:
            yield
        yield from module.exchanges(2)
        assert not getattr(module.trainer.strategy.running.exchange.stats, "skipped", 0)

    network = partial(ProxiedLinks, "rank0|er0|shard", rate=2_000_000)  # rank 1 only waits for the slow pair
    logs = trains(tmp_path, scheme, script, nodes="abc", network=network, size=300_000, timeout=SHORT, **elastic)
    assert "reconnected" not in logs


@pytest.mark.long
@pytest.mark.parametrize("scheme", FAMILIES)
def test_a_link_comes_and_goes(tmp_path, scheme):
    def script(module, proxy):
        for outage, fault in [("reset", "reset"), ("silence", "forget")]:
            yield from module.exchanges(3)
            proxy.set(outage=outage)
            proxy.inject(fault)
            threading.Timer(3, proxy.set, kwargs={"outage": None}).start()
        yield from module.exchanges(4)

    trains(tmp_path, scheme, script, min_replicas=1, lost_after=SHORT)


@pytest.mark.long
@pytest.mark.parametrize(
    ("scheme", "warning"),
    [
        ("elastic, period", "in a row with rank 0"),
        ("asynchronous", "in a row with rank 0"),
        ("local sgd", "is dropped"),
    ],
)
def test_two_of_three_nodes_cannot_exchange_and_say_so(tmp_path, scheme, warning):
    def script(module, proxy):
        stats = module.trainer.strategy.running.exchange.stats
        while stats.skipped < 3 or not any(warning in logs_of(tmp_path, rank) for rank in range(3)):
            yield

    network = partial(ProxiedLinks, "rank0|er0", outage="silence")
    trains(tmp_path, scheme, script, nodes="abc", network=network, min_replicas=1, lost_after=SHORT)
