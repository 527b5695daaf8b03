"""Store checkpoints of sign compression: ``python tests/compatibility/write_signs.py NAME``.

``stored/signs_<NAME>.zip`` gets two of them. ``loop.pt`` has each rank's ``state_dict()`` with a sign-compressed round
in flight, and its replica before and after that round. ``saved.ckpt`` is from a Trainer, which applies the round before
it saves, so that its replicas hold only their unsent residuals. ``saved.pt`` has the tensors that each rank held then.
Put the package that is to write them first on ``PYTHONPATH``, and ``tests`` after it.
"""

import shutil
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from helpers import forked_fit
from helpers.forked_ranks import run_processes
from torch.utils.data import DataLoader
from write_examples import STORED, copied, training_state

from lightning_gossip import LocalSGD, LocalSGDStrategy

COMPRESSED = {"period": "auto", "wire_dtype": "auto"}


class Pulled(forked_fit.Linear):
    """Each batch pulls all weights towards its own target near 1."""

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(67, 33)

    def training_step(self, batch, batch_idx=0):
        time.sleep(0.005)
        noise = torch.Generator().manual_seed(int(batch))
        return sum((p - 1 - torch.randn(p.shape, generator=noise)).square().sum() for p in self.parameters())

    def on_train_start(self):
        forked_fit.recorded(self)["resumed"] = training_state(self.trainer)

    def on_train_epoch_end(self):
        self.trainer.save_checkpoint(Path(self.trainer.default_root_dir, "saved.ckpt"))
        forked_fit.recorded(self)["saved"] = training_state(self.trainer)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.005)


def fit(folder, epochs, **options):
    strategy = LocalSGDStrategy(**COMPRESSED, load_balancing=True, start_method="fork")
    data = {"train": DataLoader(range(120)), "limit_val_batches": 0}
    return forked_fit.fit(folder, Pulled(), strategy, max_epochs=epochs, **data, **options)


def step(replicas, module, batch):
    with replicas.step():
        module.zero_grad()
        module.training_step(batch).backward()
        module.configure_optimizers().step()


def after_the_round(replicas, module):
    """Return the replica once the round in flight is applied, which building the consensus model does."""
    with replicas.consensus():
        pass
    return copied(module)


def _save_in_flight(rank):
    with LocalSGD(module := Pulled(), **COMPRESSED) as replicas:
        exchange = replicas._run.exchange
        while not all(replicas.gather(len(exchange.record) > 4 and exchange.in_flight)):
            step(replicas, module, 2 * exchange.step + rank)
            replicas.gather(None)  # a posted round is in flight after a barrier, until the end of the next step
        saved = {"state": replicas.state_dict(), "before": copied(module), "after": after_the_round(replicas, module)}
        assert exchange.record[-1]["code"] == 4
        return saved


if __name__ == "__main__":
    from lightning_gossip.rules import clock

    # a small model on loopback then travels as a large one does on a slow link
    clock.LEAST_PART, clock.OWN_WORK, clock.code_for = 64, float("inf"), lambda *_: 4
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (kept := folder / "kept").mkdir()
        torch.save(run_processes(folder, 2, _save_in_flight), kept / "loop.pt")
        torch.save([rank["saved"] for rank in fit(folder, epochs=1)], kept / "saved.pt")
        for path in folder.glob("saved.ckpt*"):
            shutil.move(path, kept)
        shutil.make_archive(str(STORED / f"signs_{sys.argv[1]}"), "zip", kept)
