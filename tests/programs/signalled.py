"""A fit of three epochs on two ranks that signals its own script at a given point, or resumes after that.

The arguments are a folder and the fields of `Settings` as JSON. Each rank appends what it does to `events.jsonl`.
"""

import json
import os
import signal
import sys
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, default_collate

sys.path.insert(0, str(Path(__file__).parents[1]))

from helpers.schemes import strategy_of
from helpers.waiting import LIMIT, TIMEOUT, until

from lightning_gossip.exchange import failure
from lightning_gossip.trainer.checkpoints import files


@dataclass
class Settings:
    """The run, and when rank 0 signals the script.

    Attributes:
        point, step: where rank 0 is then, and its ``global_step``.
        ahead: the step whose batch rank 1 must have trained before.
        slow: the ranks whose loaders take too long at that point.
    """

    start_method: str = "popen"
    scheme: str = "elastic"
    stateful: bool = False
    point: str = ""
    step: int = 0
    ahead: int | None = None
    slow: tuple[int, ...] = ()
    ckpt_path: str | None = None


FOLDER = Path(sys.argv[1])
SETTINGS = Settings(**json.loads(sys.argv[2]))
SCRIPT = int(os.environ.setdefault("SCRIPT_PID", str(os.getpid())))
looks = []


def record(what, **values):
    with (FOLDER / "events.jsonl").open("a") as file:
        file.write(json.dumps({"what": what, **values}) + "\n")


def reach(point):
    if (point, trainer.global_step) != (SETTINGS.point, SETTINGS.step) or trainer.received_sigterm:
        return
    if trainer.global_rank == 1:
        if 1 in SETTINGS.slow:
            (FOLDER / "waits").touch()
            until(lambda: trainer.strategy.coordinator.stopped)
        return
    if SETTINGS.ahead is not None:
        until((FOLDER / f"trained_1_{SETTINGS.ahead}").exists)
    if 1 in SETTINGS.slow:
        until((FOLDER / "waits").exists)
    if 0 in SETTINGS.slow:
        failure.GRACE = 0
    os.kill(SCRIPT, signal.SIGTERM)
    until(lambda: trainer.received_sigterm)
    if 0 in SETTINGS.slow:
        until(lambda: len(looks) > 2)  # two looks suffice to interrupt this wait


def collate(samples):
    reach("fetch")
    return default_collate(samples)


class StatefulLoader(DataLoader):
    """Counts a batch before it loads it, as torchdata's `StatefulDataLoader` does."""

    taken = resumed = 0

    def __iter__(self):
        self.taken = self.resumed
        self.resumed = 0
        return map(self.load, islice(self.batch_sampler, self.taken, None))

    def load(self, indices):
        self.taken += 1
        return self.collate_fn([self.dataset[index] for index in indices])

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, state):
        self.resumed = state["taken"]


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        reach("step")
        record("batch", rank=self.global_rank, epoch=self.current_epoch, samples=batch.tolist())
        (FOLDER / f"trained_{self.global_rank}_{self.global_step}").touch()
        return self.layer(batch[:, None] / 48).square().mean()

    def validation_step(self, batch):
        reach("validation")
        self.log("score", (2.0, 1.0, 3.0)[self.current_epoch], sync_dist=True)

    def on_validation_end(self):
        record("validation", rank=self.global_rank, step=self.global_step)

    def on_train_end(self):
        schedulers = [scheduler.last_epoch for scheduler in self.lr_schedulers()]
        best = trainer.checkpoint_callback.best_model_path
        record("end", rank=self.global_rank, step=self.global_step, schedulers=schedulers, best=best)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        plateau = {"scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer), "monitor": "score"}
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1)}, plateau]


class Disk(files.AtomicCheckpointIO):
    def save_checkpoint(self, *args, **kwargs):
        reach("save")
        super().save_checkpoint(*args, **kwargs)


failure.GRACE = LIMIT
signal.signal(signal.SIGURG, lambda *_: looks.append(None))
trainer = pl.Trainer(
    accelerator="cpu",
    devices=2,
    strategy=strategy_of(SETTINGS.scheme, start_method=SETTINGS.start_method, timeout=TIMEOUT),
    plugins=[Disk()],
    callbacks=[ModelCheckpoint(FOLDER / "saved", monitor="score")],
    max_epochs=3,
    num_sanity_val_steps=0,
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
loader = (StatefulLoader if SETTINGS.stateful else DataLoader)(range(48), 4, collate_fn=collate)
trainer.fit(Module(), loader, DataLoader(range(16), 4), ckpt_path=SETTINGS.ckpt_path)
