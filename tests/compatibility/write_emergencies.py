"""Store an emergency checkpoint of each front end: ``python tests/compatibility/write_emergencies.py NAME``.

Two nodes train DiLoCo, and both get SIGTERM after step 9. ``stored/emergencies_<NAME>.zip`` gets the directory of node
0, with a regular and an emergency checkpoint, and ``<front end>.pt`` with the result of resuming there. No number is
ever rounded, as in ``write_examples.py``. Put the package that is to write them first on ``PYTHONPATH``, and ``tests``
after it.
"""

import shutil
import signal
import socket
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from helpers.own_nodes import run_nodes
from torch.utils.data import DataLoader
from write_examples import STORED, is_exact

import lightning_gossip

SAVED_AFTER, STOPPED_AFTER, STEPS = 6, 9, 12
ROUNDS = {"period": 2, "outer_lr": 0.5, "outer_momentum": 0.5, "wire_dtype": None, "outer_warmup": 0, "overlap": True}
ROWS = [{"x": row} for row in torch.arange(2 * SAVED_AFTER * 3).reshape(-1, 3) * 7 % 11 - 5]


class Exact(pl.LightningModule):
    def __init__(self, stops):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.full((3,), 0.5, dtype=torch.float64))
        self.stops, self.steps = stops, []

    def forward(self, x):
        return {"loss": ((x + self.weight.detach().sign()) * self.weight).sum()}

    def training_step(self, batch, batch_idx):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.125, momentum=0.5)

    def on_train_batch_end(self, *_):
        self.after_step(self.global_step)

    def after_step(self, step):
        self.steps.append(step)
        if self.stops and step == STOPPED_AFTER:
            dist.barrier()
            signal.raise_signal(signal.SIGTERM)


def with_lightning(module):
    trainer = pl.Trainer(
        accelerator="cpu",
        num_nodes=2,
        strategy=lightning_gossip.DiLoCoStrategy(**ROUNDS),
        callbacks=[pl.callbacks.ModelCheckpoint("saved", save_last=True, save_top_k=1)],
        max_steps=STEPS,
        enable_progress_bar=False,
        logger=False,
    )
    trainer.fit(module, DataLoader(ROWS), ckpt_path=None if module.stops else "last")


def with_a_loop(module):
    dist.init_process_group("gloo")
    optimizer = module.configure_optimizers()
    with lightning_gossip.DiLoCo(module, **ROUNDS) as replicas:
        step = 0 if module.stops else replicas.load("saved", optimizer=optimizer)["step"]
        replicas.save_on_exception("saved", lambda: {"optimizer": optimizer, "step": step})
        while step < STEPS:
            with replicas.step():
                optimizer.zero_grad()
                module(**ROWS[step - dist.get_rank()])["loss"].backward()
                optimizer.step()
                step += 1
            if step % SAVED_AFTER == 0:
                replicas.save("saved", optimizer=optimizer, step=step)
            module.after_step(step)


def with_hugging_face(module):
    from helpers.hugging_face_trainers import on, trainer_of

    dist.init_process_group("gloo")
    replicas = lightning_gossip.ReplicaCallback(lightning_gossip.DiLoCo, **ROUNDS)
    counts = on(on_step_end=lambda state, *_: module.after_step(state.global_step))
    settings = {"max_steps": STEPS, "save_steps": SAVED_AFTER, "max_grad_norm": 0, "lr_scheduler_type": "constant"}
    settings |= {"per_device_train_batch_size": 1, "data": {"train_dataset": ROWS}, "in_order": True}
    trainer = trainer_of("saved", replicas, counts, model=module, **settings)
    trainer.optimizer = module.configure_optimizers()
    trainer.train(resume_from_checkpoint=not module.stops)


FRONT_ENDS = {"lightning": with_lightning, "loop": with_a_loop, "hugging_face": with_hugging_face}


def train(front_end, stops, rank):
    """Train until SIGTERM, or else from the last checkpoint to the end; return the steps and the final weights."""
    socket.gethostname = lambda: "localhost"
    FRONT_ENDS[front_end](module := Exact(stops))
    return {"steps": module.steps, "weight": module.weight.detach()}


if __name__ == "__main__":
    import helpers.hugging_face_trainers  # noqa: F401 - once, and not in each fork

    with TemporaryDirectory() as temporary:
        kept = Path(temporary, "kept")
        for each in FRONT_ENDS:
            (folder := Path(temporary, each)).mkdir()
            run_nodes(folder, "ab", partial(train, each, True))
            # the arguments have paths of this host, and no resume reads them
            shutil.copytree(folder / "a", kept / each, ignore=shutil.ignore_patterns("training_args.bin"))
            ended = run_nodes(folder, "ac", partial(train, each, False))
            assert all(rank["steps"][0] == STOPPED_AFTER + 1 and is_exact(rank["weight"]) for rank in ended)
            torch.save(ended, kept / f"{each}.pt")
        shutil.make_archive(str(STORED / f"emergencies_{sys.argv[1]}"), "zip", kept)
