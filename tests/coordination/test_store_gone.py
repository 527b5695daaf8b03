"""The run's store is killed at any point: each rank ends soon, with an error that names the reason."""

import os
import time
from pathlib import Path
from typing import Any

import pytest
from helpers.faulty_fits import Fault
from helpers.forked_fit import Recorder, fit, regression
from helpers.lightning_modules import Rich
from helpers.process_list import running
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.forks, pytest.mark.faults]

GONE = "the run's store is gone: the process that held it (rank 0's, or the launcher's) has ended"
KINDS = ["elastic", "elastic, delay", "asynchronous", "local sgd", "diloco, fragments", "downpour"]
MOMENTS: dict[str, dict[str, Any]] = {
    "the first batch": {"hook": "on_train_batch_start", "epoch": 0, "batch": 0},
    "the first step's end": {"hook": "on_train_batch_end", "epoch": 0, "batch": 0},
    "a step": {"hook": "on_train_batch_end", "epoch": 1, "batch": 2},
    "an epoch's end": {"hook": "on_train_epoch_end", "epoch": 1},
    "a validation": {"hook": "on_validation_batch_start", "epoch": 1},
    "a save": {"hook": "on_save_checkpoint", "epoch": 1},
    "the end": {"hook": "on_train_end", "epoch": 3},
}


def recording_endings(strategy: Any, folder: Path) -> Any:
    """Return ``strategy``, changed to record how each rank ends, and how long after the store."""
    end, launching = strategy.on_exception, os.getpid()

    def on_exception(error: BaseException) -> None:
        if os.getpid() == launching:
            return
        seconds = time.time() - float((folder / "killed").read_text())
        (folder / f"ending_{strategy.global_rank}").write_text(f"{seconds:.1f} {error}")
        end(error)

    strategy.on_exception = on_exception
    return strategy


def kill_store() -> None:
    """Kill the store of this process's run: the process that listens on its port."""
    port = int(os.environ["MASTER_PORT"])
    [store] = running(lambda process: any(c.laddr.port == port and not c.raddr for c in process.net_connections()))
    store.kill()


@pytest.mark.long
@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("strategy", KINDS)
def test_each_rank_reports_that_the_store_is_gone(tmp_path: Path, strategy: str, moment: str) -> None:
    def kill() -> None:
        (tmp_path / "killed").write_text(str(time.time()))
        kill_store()

    fault = Fault(2, act=kill, **MOMENTS[moment])
    saver = ModelCheckpoint(tmp_path / "saved", save_top_k=-1)
    with pytest.raises(RuntimeError):
        fit(
            tmp_path,
            Rich(),
            recording_endings(strategy_of(strategy, timeout=TIMEOUT, min_replicas=1), tmp_path),
            devices=3,
            train=DataLoader(regression(96), 4),
            val=DataLoader(regression(), 4),
            max_epochs=3,
            enable_checkpointing=True,
            callbacks=[fault, saver],
            recorder=Recorder(tmp_path),
        )
    endings = [path.read_text() for path in sorted(tmp_path.glob("ending_*"))]
    assert len(endings) == 3
    assert [ending.partition(" ")[2] for ending in endings] == [GONE] * 3
    assert max(float(ending.partition(" ")[0]) for ending in endings) < 20
