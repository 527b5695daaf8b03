"""The total traffic that `GossipMonitor` logs equals what the kernel has counted on a rank's sockets."""

import os
import socket
import struct
from contextlib import suppress

import lightning.pytorch as pl
import numpy as np
import pandas as pd
import pytest
import torch
from helpers.forked_fit import fit, recorded
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import (
    DiLoCoStrategy,
    DownpourStrategy,
    ElasticGossipStrategy,
    GossipMonitor,
    RankTensorBoardLogger,
)
from lightning_gossip.tools.event_files import read_run
from lightning_gossip.tools.report.command import write_report

pytestmark = [pytest.mark.forks, pytest.mark.linux]

MODEL = 4 * 1024 * 1024  # bytes
ACKED_AND_RECEIVED = struct.Struct("120xQQ")  # in Linux' `tcp_info`


@pytest.fixture(autouse=True)
def _without_figures(monkeypatch):
    monkeypatch.setattr("lightning_gossip.tools.report.figures.draw", lambda *args, **kwargs: [])
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")  # restored afterwards


def bytes_of_sockets():
    """Return the bytes that each open TCP socket of this process has sent and received."""
    counts = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if (inode := os.readlink(f"/proc/self/fd/{name}")).startswith("socket:"):
                with socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as copy:
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, ACKED_AND_RECEIVED.size)
                counts[inode] = ACKED_AND_RECEIVED.unpack(info)
    return counts


class Square(pl.LightningModule):
    def __init__(self, buffer=0):
        super().__init__()
        self.layer = nn.Linear(1024, 1024, bias=False)
        self.register_buffer("seen", torch.zeros(buffer // 4))
        self.sockets = {}

    def setup(self, stage):
        self.layer.weight.data += 1e-3 * self.global_rank  # equal replicas would not be copied at the start

    def training_step(self, batch):
        self.seen += batch.mean()
        return self.layer(batch).square().mean()

    def validation_step(self, batch):
        self.log("val_loss", self.layer(batch).square().mean(), sync_dist=True)
        self.sockets |= bytes_of_sockets()

    def on_train_end(self):
        self.sockets |= bytes_of_sockets()
        recorded(self)["kernel"] = np.sum(list(self.sockets.values()), axis=0)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def train(folder, strategy, devices=2, buffer=0, epochs=4, **options):
    data = DataLoader(torch.randn(5 * devices, 1024, generator=torch.Generator().manual_seed(1)))
    ranks = fit(
        folder,
        Square(buffer),
        strategy,
        devices=devices,
        train=data,
        val=data,
        max_epochs=epochs,
        limit_val_batches=1,
        enable_checkpointing=True,
        logger=RankTensorBoardLogger(folder / "logs", name=None),
        callbacks=[] if isinstance(strategy, str) else [GossipMonitor()],
        **options,
    )
    return np.array([rank["kernel"] for rank in ranks])


def summary(folder):
    write_report([folder / "logs"], folder / "report")
    return pd.read_csv(folder / "report" / "summary.csv").iloc[0]


def gossip(**arguments):
    return ElasticGossipStrategy(period=8, start_method="fork", **{"shared_memory": False} | arguments)


def test_the_report_counts_the_start_and_validations_and_shows_the_exchanges(tmp_path):
    kernel = train(tmp_path, gossip())
    row = summary(tmp_path)
    assert [row["bytes_sent_per_rank"], row["bytes_received_per_rank"]] == pytest.approx(kernel.mean(0), rel=0.03)
    assert row["exchange_bytes_per_rank"] == 2 * 2 * MODEL


CASES = {
    "four ranks": (gossip, {"devices": 4}),
    "a large group": (gossip, {"devices": 9, "epochs": 2}),
    "4 bits": (lambda: gossip(wire_dtype="int4"), {"devices": 3}),
    "small buffers": (gossip, {"buffer": MODEL // 4}),
    "large buffers": (gossip, {"buffer": MODEL}),
    "asynchronous": (lambda: gossip(asynchronous=True), {}),
    "diloco": (lambda: DiLoCoStrategy(period=8, start_method="fork"), {"devices": 3}),
    "downpour": (lambda: DownpourStrategy(n_push=8, n_pull=8, start_method="fork"), {}),
}


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_each_rank_counts_what_its_sockets_have_carried(tmp_path, case):
    strategy, options = CASES[case]
    kernel = train(tmp_path, strategy(), **options)
    run = read_run(tmp_path / "logs" / "version_0")
    logged = np.transpose([run.last(run.monitor_tag(f"total_bytes_{way}")) for way in ("sent", "received")])
    assert logged[1:] == pytest.approx(kernel[1:], rel=0.03, abs=MODEL / 20)  # rank 0 also has the store's sockets


@pytest.mark.long
def test_shared_memory_counts_like_a_network(tmp_path):
    for shared in (True, False):
        train(tmp_path / str(shared), gossip(shared_memory=shared))
    sent = [summary(tmp_path / str(shared))["bytes_sent_per_rank"] for shared in (True, False)]
    assert sent[0] == pytest.approx(sent[1], rel=0.001)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*dirpath has changed")
def test_a_resume_continues_the_count(tmp_path):
    before = train(tmp_path, gossip(), epochs=2)
    after = train(tmp_path, gossip(), ckpt_path=next(tmp_path.glob("logs/version_0/checkpoints/*.ckpt")))
    assert summary(tmp_path)["bytes_sent_per_rank"] == pytest.approx((before + after)[:, 0].mean(), rel=0.03)


@pytest.mark.long
def test_the_computed_traffic_of_ddp_is_what_its_sockets_have_carried(tmp_path):
    kernel = train(tmp_path, "ddp_fork", devices=3)
    row = summary(tmp_path)
    assert (row["bytes_sent_per_rank"], row["traffic_is"]) == (pytest.approx(kernel[:, 0].mean(), rel=0.03), "computed")
