"""A fit of three epochs on two ranks that signals itself at a given point, or resumes after that.

The arguments are a folder and the fields of `Settings` as JSON. Each rank appends what it does to `events.jsonl`.
"""

import json
import os
import signal
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, WeightedRandomSampler, default_collate, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

sys.path.insert(0, str(Path(__file__).parents[1]))

from helpers.schemes import strategy_of
from helpers.waiting import LIMIT, TIMEOUT, until

from lightning_gossip.trainer.checkpoints import files
from lightning_gossip.trainer.launch import blocked_ranks


@dataclass
class Settings:
    """The run, and when rank 0 sends the signal.

    Attributes:
        loader: a key of `LOADERS`.
        context: the start method of the validation's workers.
        to: "script", "group" for its process group, or "rank" for rank 0 itself.
        point, batches: where rank 0 is then, and how many batches it has trained.
        hangs: whether rank 0 stays there, so that it misses the deadline.
    """

    start_method: str = "popen"
    scheme: str = "elastic"
    loader: str = "plain"
    workers: int = 0
    context: str | None = None
    options: dict = field(default_factory=dict)
    trainer: dict = field(default_factory=dict)
    signal: str = "SIGTERM"
    to: str = "script"
    point: str = ""
    batches: int = 0
    hangs: bool = False


FOLDER = Path(sys.argv[1])
SETTINGS = Settings(**json.loads(sys.argv[2]))
SCRIPT = int(os.environ.setdefault("SCRIPT_PID", str(os.getpid())))


def record(what, **values):
    with (FOLDER / "events.jsonl").open("a") as file:
        file.write(json.dumps({"what": what, **values}) + "\n")


def reach(point):
    batches = trainer.fit_loop.epoch_loop.batch_progress.total.processed
    if (point, batches, trainer.global_rank) != (SETTINGS.point, SETTINGS.batches, 0) or get_worker_info():
        return
    signals = trainer.strategy.running.failure.signals
    if signals.received:
        return
    send = os.killpg if SETTINGS.to == "group" else os.kill
    send(os.getpid() if SETTINGS.to == "rank" else SCRIPT, getattr(signal, SETTINGS.signal))
    until(lambda: signals.received)
    if SETTINGS.hangs:
        time.sleep(LIMIT)


def collate(samples):
    reach("fetch")
    return default_collate(samples)


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
        self.counts = torch.nn.Parameter(torch.zeros(48))  # a step adds 1 for each of its samples

    def training_step(self, batch):
        reach("step")
        step = trainer.fit_loop.epoch_loop._batches_that_stepped
        record("batch", rank=self.global_rank, epoch=self.current_epoch, step=step, samples=batch.tolist())
        counted = self.counts[batch].sum() * trainer.accumulate_grad_batches
        return self.layer(batch[:, None] / 48).square().mean() - counted

    def validation_step(self, batch):
        reach("validation")
        self.log("score", (2.0, 1.0, 3.0)[self.current_epoch], sync_dist=True)

    def on_validation_end(self):
        record("validation", rank=self.global_rank, step=self.global_step)

    def on_train_epoch_end(self):
        reach("epoch end")

    def on_train_end(self):
        schedulers = [scheduler.last_epoch for scheduler in self.lr_schedulers()]
        best = Path(trainer.checkpoint_callback.best_model_path).name
        state = {name: value.tolist() for name, value in self.state_dict().items()}
        record("end", rank=self.global_rank, step=self.global_step, schedulers=schedulers, best=best, state=state)

    def configure_optimizers(self):
        groups = [{"params": self.layer.parameters(), "momentum": 0.9}, {"params": [self.counts], "lr": 1.0}]
        optimizer = torch.optim.SGD(groups, lr=0.01)
        decay = torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda epoch: 0.8**epoch, lambda epoch: 1.0])
        plateau = {"scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer), "monitor": "score"}
        return [optimizer], [{"scheduler": decay}, plateau]


class Disk(files.AtomicCheckpointIO):
    def save_checkpoint(self, *args, **kwargs):
        reach("save")
        super().save_checkpoint(*args, **kwargs)


class Uneven:
    """The batches of a rank: rank 1 has half as many as rank 0."""

    def __len__(self):
        return (8, 4)[trainer.global_rank]

    def __iter__(self):
        first = (0, 32)[trainer.global_rank]
        return (collate(range(first + 4 * index, first + 4 * index + 4)) for index in range(len(self)))


LOADERS = {
    "plain": lambda **named: DataLoader(range(48), shuffle=True, **named),
    "stateful": lambda **named: StatefulDataLoader(range(48), shuffle=True, **named),
    "weighted": lambda **named: DataLoader(range(48), sampler=WeightedRandomSampler(range(1, 49), 48), **named),
    "generator": lambda **named: DataLoader(range(24), shuffle=True, generator=torch.Generator(), **named),
    "uneven": lambda **named: Uneven(),
}

pl.seed_everything(0, verbose=False)
blocked_ranks.DEADLINE = 1 if SETTINGS.hangs else LIMIT
trainer = pl.Trainer(
    accelerator="cpu",
    devices=2,
    strategy=strategy_of(SETTINGS.scheme, start_method=SETTINGS.start_method, timeout=TIMEOUT, **SETTINGS.options),
    plugins=[Disk()],
    callbacks=[ModelCheckpoint(FOLDER / "saved", monitor="score")],
    num_sanity_val_steps=0,
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
    **{"max_epochs": 3} | SETTINGS.trainer,
)
if __name__ == "__main__":  # the fork server of DataLoader workers imports this file
    loader = LOADERS[SETTINGS.loader](batch_size=4, collate_fn=collate, num_workers=SETTINGS.workers)
    held_out = DataLoader(range(16), 4, num_workers=SETTINGS.workers, multiprocessing_context=SETTINGS.context)
    trainer.fit(Module(), loader, held_out, ckpt_path="last")
else:
    record("import", rank=None)
