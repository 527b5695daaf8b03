"""Peak memory on the device with chunks of the real size, beyond that of a rank that trains alone."""

import pytest
import torch
from helpers.forked_fit import Recorder, fit
from helpers.on_device import REAL, Accelerator, on_device, take_peak
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

from benchmarks.memory.training import Layers

pytestmark = [pytest.mark.device, pytest.mark.long]

WIDTH, LAYERS = (2048, 24) if REAL else (256, 8)  # `test_device_memory.py` has the mock GPU's exact bounds
PIECES = 64e6


class Alone(DDPStrategy):
    """Forks one rank, which has no buckets for gradients."""

    def configure_ddp(self):
        pass


class Peak(Recorder):
    def on_fit_end(self, trainer, module):
        torch.save({"peak": take_peak()}, self.folder / f"rank_{trainer.global_rank}.pt")


@pytest.mark.parametrize(
    ("name", "copies"),
    [("local sgd", 0), ("signs", 0), ("diloco", 0), ("diloco, fragments", 0), ("downpour", 0), ("elastic", 1)],
)
def test_only_gossip_needs_room_for_another_model(tmp_path, monkeypatch, name, copies):
    monkeypatch.setattr("lightning_gossip.rules.sync_interval.code_for", lambda *_: 16)

    def peak(strategy, ranks):
        data, saves = DataLoader(torch.ones(8 * ranks, WIDTH)), ModelCheckpoint(tmp_path, enable_version_counter=False)
        options = {"max_epochs": 1, "limit_val_batches": 1, "enable_checkpointing": True, "callbacks": [saves]}
        options |= {"accelerator": Accelerator(), "devices": ranks, "recorder": Peak(tmp_path)}
        found = fit(tmp_path, Layers(LAYERS, WIDTH, torch.float32), strategy, train=data, val=data, **options)
        return max(rank["peak"] for rank in found)

    strategy = strategy_of("local sgd, auto", wire_dtype="auto") if name == "signs" else strategy_of(name)
    more = on_device(lambda: peak(strategy, 2) - peak(Alone(start_method="fork"), 1), piece=None)
    assert more <= PIECES + copies * 4 * LAYERS * WIDTH**2
