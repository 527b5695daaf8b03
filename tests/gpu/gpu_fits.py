"""Small trainings with validations and checkpoints, for `on_device`."""

import os
import traceback

import torch
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.forked_ranks import fork
from helpers.on_device import Accelerator, counts
from helpers.ports import free_port
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader


class Network(Linear):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        layers = nn.Linear(3, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1)
        self.layer = nn.Sequential(*layers).double()


class Counts(Recorder):
    """Also records this rank's batches, and its calls of NCCL."""

    def on_train_batch_start(self, *_):
        self.seen["batches"] = self.seen.get("batches", 0) + 1

    def on_fit_end(self, trainer, module):
        self.seen["nccl"] = counts["all"]["NCCL calls"]
        super().on_fit_end(trainer, module)


def loader(rows=48):
    with torch.device("cpu"):
        return DataLoader(regression(rows), 4)


def train(folder, strategy, module=None, rows=48, **options):
    """Train, by default on the device, and return what the ranks have recorded."""
    saves = ModelCheckpoint(folder, "{epoch}", save_top_k=-1, enable_version_counter=False)
    usual = {"accelerator": Accelerator(), "max_epochs": 2, "val": loader(8), "recorder": Counts(folder)}
    options = usual | options | {"callbacks": [saves, *options.get("callbacks", ())], "enable_checkpointing": True}
    return fit(folder, module or Network(), strategy, train=loader(rows), **options)


def states(ranks):
    return [rank["state"] for rank in ranks]


def started(folder, ranks, body, variable="LOCAL_RANK"):
    """Return the results of `body` on ranks that exist before their Trainer; `variable` gives each its number."""

    def become(rank):
        os.environ.update(
            {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "LOCAL_RANK": "0", variable: str(rank)}
        )
        try:
            torch.save(body(), folder / f"result_{rank}.pt")
        except Exception:
            (folder / f"error_{rank}.txt").write_text(traceback.format_exc())
            raise

    port = free_port()
    if (codes := fork(become, ranks)) != [0] * ranks:
        raise RuntimeError(f"{codes}\n" + "".join(file.read_text() for file in sorted(folder.glob("error_*.txt"))))
    return [torch.load(folder / f"result_{rank}.pt", "cpu") for rank in range(ranks)]
