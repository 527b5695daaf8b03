"""Fits and tests of a layer that is large enough for torch to use all its threads.

The arguments are a scenario of this file, and those of its function. Each rank notes its threads in a file.
"""

import multiprocessing
import os
import signal
import sys
from pathlib import Path

import lightning as L
import torch
from torch.utils.data import DataLoader

import lightning_gossip
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, GossipStrategy

STRATEGIES = {
    "elastic": lambda **options: ElasticGossipStrategy(alpha=0.5, **options),
    "pull": lambda **options: GossipStrategy(variant="pull", peers="uniform", **options),
    "downpour": lambda **options: DownpourStrategy(reduction="mean", **options),
}

torch.manual_seed(0)
images = torch.randint(256, (64, 784)) / 255 - 0.5  # starts OpenMP's threads in this process
loader = DataLoader(images, 8)


class Wide(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(784, 128)

    def loss(self, batch):
        return self.layer(batch).square().sum(1).mean()

    def training_step(self, batch):
        return self.loss(batch)

    def test_step(self, batch):
        note_threads(f"test_{self.global_rank}")
        self.log("test_loss", self.loss(batch), sync_dist=True)

    def on_train_end(self):
        note_threads(f"fit_{self.global_rank}")

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01, momentum=0.5)


class KilledOnce(L.Callback):
    """Kills rank 1, and ends the fit when it has trained again."""

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_rank != 1:
            return
        if Path("killed").exists():
            trainer.should_stop = True
        elif trainer.global_step == 2:
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)


def note_threads(name):
    Path(f"threads_{name}").write_text(str(torch.get_num_threads()))


def trainer_of(strategy, max_epochs=2, **arguments):
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    return L.Trainer(strategy=strategy, accelerator="cpu", max_epochs=max_epochs, **quiet, **arguments)


def twice(name, start_method):
    """Fit and test with two Trainers. The loss falls each time, and this process keeps its threads."""
    model = Wide()
    loss = model.loss(images).item()
    for _ in range(2):
        trainer = trainer_of(STRATEGIES[name](replicas_per_node=2, start_method=start_method))
        trainer.fit(model, loader)
        [result] = trainer.test(model, loader, verbose=False)
        assert result["test_loss"] < loss
        loss = result["test_loss"]
    assert torch.get_num_threads() == 4


def without_pause():
    """The same with an OpenMP that is older than version 5."""
    from lightning_gossip.host import openmp

    openmp._find_pause = lambda: None
    twice("elastic", "fork")


def in_a_fork(threads):
    """Fit in a forked process, which lacks the threads that OpenMP has started in this one."""

    def fit():
        if threads == "one":
            torch.set_num_threads(1)
        trainer_of(STRATEGIES["elastic"](replicas_per_node=2, start_method="fork")).fit(Wide(), loader)

    process = multiprocessing.get_context("fork").Process(target=fit)
    process.start()
    process.join()
    sys.exit(process.exitcode)


def clustering():
    """Compute with scikit-learn in this process, and then in the ranks."""
    from sklearn.cluster import KMeans

    class Clusters(L.Callback):
        def on_train_start(self, *_):
            KMeans(2, n_init=1, max_iter=2).fit(torch.rand(2048, 2).numpy())

    Clusters().on_train_start()
    strategy = STRATEGIES["elastic"](replicas_per_node=2, start_method="fork")
    trainer_of(strategy, callbacks=[Clusters()]).fit(Wide(), loader)


def restart(start_method):
    strategy = ElasticGossipStrategy(replicas_per_node=2, start_method=start_method, min_replicas=1, restarts=1)
    trainer_of(strategy, max_epochs=-1, callbacks=[KilledOnce()]).fit(Wide(), loader)


def fabric():
    def compute(fabric):
        Wide().loss(images).backward()
        note_threads(f"fit_{fabric.global_rank}")

    strategy = lightning_gossip.ReplicaFabricStrategy(start_method="fork")
    L.Fabric(accelerator="cpu", devices=2, strategy=strategy).launch(compute)


globals()[sys.argv[1]](*sys.argv[2:])
