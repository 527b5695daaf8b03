"""Fits with a parameter server that lose workers, and checks of what the server holds afterwards."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import torch
from helpers.checkpoint_files import replica_of as replica
from helpers.faulty_fits import run
from helpers.forked_fit import Linear, fit, regression
from helpers.process_list import is_running
from helpers.waiting import LOST_AFTER, TIMEOUT, until
from lightning.pytorch.callbacks import Callback
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy
from lightning_gossip.checkpointing.disk import KEY

LR = 0.01


def downpour(
    min_replicas: int | None = 1, lost_after: float = LOST_AFTER.total_seconds(), **options: Any
) -> DownpourStrategy:
    options = {
        "n_push": 1,
        "n_pull": 2,
        "shards": 2,
        "reduction": "sum",
        "start_method": "fork",
        "load_balancing": False,
        **options,
    }
    return DownpourStrategy(
        min_replicas=min_replicas,
        lost_after=timedelta(seconds=lost_after),
        timeout=TIMEOUT,
        **options,
    )


class Constant(Linear):
    """A gradient that does not depend on the parameters; each process writes its updates to a file at once."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, incarnation = batch[0], getattr(self.trainer.strategy.coordinator, "incarnation", 0)
        made = -LR * np.append(x.sum(0).numpy(), len(x))
        with open(self.folder / f"made_{self.global_rank}.{incarnation}", "ab") as file:
            file.write(made.tobytes())
        return self.layer(x).sum()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=LR)


def constant(folder: Path) -> Constant:
    torch.manual_seed(3)
    return Constant(folder)


def flat(state: dict[str, Tensor]) -> np.ndarray:
    """Return the parameters in the server's order."""
    return np.append(state["layer.weight"].numpy().ravel(), state["layer.bias"].numpy())


def check_server(folder: Path, parameters: np.ndarray, dead: set[str]) -> None:
    """Check that the server has all updates, except those of dead processes that did not completely reach a shard."""
    rest = parameters - flat(constant(folder).state_dict())
    files = {file.name[5:]: np.fromfile(file).reshape(-1, 4) for file in folder.glob("made_*")}
    assert dead < set(files)
    rest -= sum(made.sum(0) for name, made in files.items() if name not in dead)
    for part in (slice(0, 2), slice(2, 4)):
        arrived = [np.zeros(2)]
        for name in dead:
            sums = np.cumsum(np.vstack([np.zeros(4), files[name]]), axis=0)[:, part]
            arrived = [one + other for one in arrived for other in sums]
        assert min(np.abs(rest[part] - one).max() for one in arrived) < 1e-10


class Shards(Callback):
    """Records the process ids of the shards that this rank started."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        for process in trainer.strategy.exchange.processes:
            (self.folder / f"shard_{process.pid}").touch()


def running_shards(folder: Path) -> list[int]:
    """Return the recorded shard processes that are still running."""
    return [pid for pid in (int(file.name[6:]) for file in folder.glob("shard_*")) if is_running(pid)]


def train(folder: Path, *callbacks: Callback, lost: tuple[int, ...], **options: Any) -> list[Any]:
    """Train with four ranks, and check that their shards end."""
    options = {"strategy": downpour(), "module": constant(folder), **options}
    try:
        return run(folder, *callbacks, Shards(folder), lost=lost, **options)
    finally:
        until(lambda: not running_shards(folder))


def check_resume(path: Path, folder: Path, strategy: Any, ranks: tuple[int, ...], rows: int) -> dict[str, Any]:
    """Check that the saved ``ranks`` and the server begin one more epoch as they were; return the server's state."""
    saved = [replica(path, rank) for rank in ranks]
    states = [each[KEY]["state"] for each in saved]
    assert ["server" in state for state in states] == [rank == ranks[0] for rank in ranks]
    options = {"train": DataLoader(regression(rows), 4), "max_epochs": saved[0]["epoch"] + 2, "ckpt_path": str(path)}
    fit(folder, constant(folder), strategy, devices=len(ranks), callbacks=[Resumed()], **options)
    began = [torch.load(folder / f"began_{index}.pt", weights_only=True) for index in range(len(ranks))]
    for now, before, state in zip(began, saved, states, strict=True):
        torch.testing.assert_close(now["replica"], before["state_dict"], rtol=0, atol=0)
        for key in ("step", "reference"):
            torch.testing.assert_close(now["worker"][key], state["worker"][key], rtol=0, atol=0)
    server = states[0]["server"]
    for key in ("parameters", "optimizer", "version"):
        torch.testing.assert_close(began[0]["server"][key], server[key], rtol=0, atol=0)
    assert began[0]["server"]["pushes"] == {str(index): server["pushes"][str(k)] for index, k in enumerate(ranks)}
    return server


class Resumed(Callback):
    """Records the state with which every rank resumes. The hook of an epoch's start would see the consensus model."""

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        trainer.strategy.barrier()
        state = {**trainer.strategy.exchange.state_dict(), "replica": pl_module.state_dict()}
        torch.save(state, Path(trainer.default_root_dir) / f"began_{trainer.global_rank}.pt")
        trainer.strategy.barrier()
