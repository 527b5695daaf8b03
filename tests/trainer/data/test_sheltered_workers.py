"""DataLoader workers have a process group of their own, and behave as before otherwise."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
import weakref
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from helpers.waiting import LIMIT, until
from lightning.fabric.utilities.seed import pl_worker_init_function
from torch.utils.data import DataLoader

from lightning_gossip.trainer.data.workers import shelter_workers

pytestmark = pytest.mark.forks


def test_the_scripts_function_runs_in_the_workers_own_group_and_is_restored(tmp_path):
    def begin(worker):
        (tmp_path / "group").write_text(str(os.getpgid(0) == os.getpid()))

    loader = DataLoader([0], num_workers=1, worker_init_fn=begin, multiprocessing_context="fork")
    with ExitStack() as closing:
        shelter_workers(loader, 0, closing)
        assert len(list(loader)) == 1
    assert (tmp_path / "group").read_text() == "True"
    assert loader.worker_init_fn is begin


def test_lightning_still_seeds_the_workers_and_a_replaced_loader_is_freed(monkeypatch):
    monkeypatch.setenv("PL_SEED_WORKERS", "1")
    loader = DataLoader([0], num_workers=1)
    with ExitStack() as closing:
        shelter_workers(loader, 0, closing)
        assert loader.worker_init_fn.args[-1].func is pl_worker_init_function
        reference = weakref.ref(loader)
        del loader
        assert reference() is None


@pytest.mark.faults
def test_a_blocked_worker_ends_when_its_rank_is_killed(tmp_path):
    def block(samples):
        (tmp_path / f"{os.getpid()}.pid").touch()
        time.sleep(2 * LIMIT)

    def rank():
        loader = DataLoader([0], num_workers=1, collate_fn=block)
        shelter_workers(loader, 0, ExitStack())
        list(loader)

    process = multiprocessing.get_context("fork").Process(target=rank)
    process.start()
    until(lambda: list(tmp_path.glob("*.pid")))
    worker = psutil.Process(int(next(tmp_path.glob("*.pid")).stem))
    os.kill(process.pid, signal.SIGKILL)
    process.join(LIMIT)
    until(lambda: not worker.is_running() or worker.status() == psutil.STATUS_ZOMBIE)


@pytest.mark.faults
@pytest.mark.launches
def test_workers_outlive_the_fork_server_that_python_starts_by_default(tmp_path):
    program = Path(__file__).parents[2] / "programs" / "served_workers.py"
    options = {"capture_output": True, "text": True, "timeout": LIMIT, "start_new_session": True}
    ended = subprocess.run([sys.executable, program], cwd=tmp_path, **options)
    assert ended.stdout.splitlines() == ["0 1 2 0 1 2", "None"], ended.stderr
    assert "Traceback" not in ended.stderr


UNGUARDED = """
import sys
import lightning.pytorch as pl
from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset
from torch.utils.data import DataLoader
from lightning_gossip import LocalSGDStrategy

strategy = LocalSGDStrategy(start_method=sys.argv[1])
trainer = pl.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=1, logger=False)
trainer.fit(BoringModel(), DataLoader(RandomDataset(32, 8), num_workers=1))
"""


@pytest.mark.long
@pytest.mark.launches
@pytest.mark.parametrize("start_method", ["popen", "spawn"])
def test_a_script_with_workers_is_told_that_it_lacks_a_main_guard(tmp_path, start_method):
    (tmp_path / "train.py").write_text(UNGUARDED)
    command = [sys.executable, "train.py", start_method]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT)
    assert ended.returncode == 1
    assert 'Put the call under `if __name__ == "__main__":`' in ended.stderr
    assert "is in use" not in ended.stderr


def test_the_terminal_does_not_suspend_a_worker_that_sets_its_mode():
    """ffmpeg does that with the standard input that it inherits from a dataset."""
    termios = pytest.importorskip("termios")

    def set_mode(samples):
        termios.tcsetattr(0, termios.TCSANOW, termios.tcgetattr(0))
        return samples

    def rank():
        os.setsid()
        os.dup2(os.open(os.ttyname(terminal), os.O_RDWR), 0)
        pytest.importorskip("fcntl").ioctl(0, termios.TIOCSCTTY, 0)
        loader = DataLoader([0], num_workers=1, collate_fn=set_mode, timeout=LIMIT)
        shelter_workers(loader, 0, ExitStack())
        assert list(loader) == [[0]]

    with ExitStack() as closing:
        keyboard, terminal = os.openpty()
        closing.callback(os.close, keyboard)
        closing.callback(os.close, terminal)
        process = multiprocessing.get_context("fork").Process(target=rank)
        process.start()
        closing.callback(process.kill)
        process.join(2 * LIMIT)
        assert process.exitcode == 0


def test_a_scripts_own_context_stays_and_it_may_give_up_its_workers():
    class Own(type(multiprocessing.get_context("forkserver"))):
        """As for workers that start processes."""

    for context in (Own(), multiprocessing.get_context("fork")):
        loader = DataLoader([0], num_workers=1, multiprocessing_context=context)
        with ExitStack() as closing:
            shelter_workers(loader, 0, closing)
            assert loader.multiprocessing_context is context
            loader.num_workers = 0
        assert loader.multiprocessing_context is context


COLLATING = """
import sys
import lightning.pytorch as pl
from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset
from torch.utils.data import DataLoader, default_collate
from lightning_gossip import LocalSGDStrategy

class Data(pl.LightningDataModule):
    def collate(self, samples):
        return default_collate(samples)

    def train_dataloader(self):
        return DataLoader(RandomDataset(32, 4), num_workers=1, collate_fn=self.collate)

    val_dataloader = train_dataloader

if __name__ == "__main__":
    for strategy in ("auto", LocalSGDStrategy()):
        trainer = pl.Trainer(accelerator="cpu", devices=1, strategy=strategy, max_epochs=2, logger=False)
        trainer.fit(BoringModel(), Data())
"""


@pytest.mark.long
@pytest.mark.launches
def test_a_worker_can_use_a_method_of_the_data_module(tmp_path):
    (tmp_path / "train.py").write_text(COLLATING)
    ended = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT)
    assert ended.returncode == 0, ended.stderr
