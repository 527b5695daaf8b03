"""`kill` and Ctrl-C stop a script in the same way, however it has started its ranks."""

import multiprocessing
import os
import signal
import sys
import time
from contextlib import suppress
from datetime import timedelta
from itertools import product, repeat
from multiprocessing.process import BaseProcess

import psutil
import pytest
import torch
from helpers.forked_fit import Linear, fit, regression
from helpers.forked_ranks import fork
from helpers.launched_programs import Program, wait_for
from helpers.ports import free_port
from helpers.process_list import members
from helpers.waiting import LIMIT, SOON, until
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch.multiprocessing import ProcessExitedException
from torch.utils.data import DataLoader, IterableDataset

from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.checkpointing.emergency import is_emergency
from lightning_gossip.trainer import start
from lightning_gossip.trainer.checkpoints.files import AtomicCheckpointIO
from lightning_gossip.trainer.launch import blocked_ranks, launchers

pytestmark = pytest.mark.faults

ENDLESS = ("--timeout", 2 * LIMIT, "--devices", 2, "--epochs", -1)
STATES = {"training": ("paced:0:0", "trained"), "blocked": ("stream:0:0", "blocked")}
"""What the ranks do when the signal arrives: the program's fault, and the files by which they say so."""
START_METHODS = ("popen", "spawn", "fork", "forkserver")
RANKS = {"fixed": (), "min_replicas": ("--min-replicas", 1, "--restarts", 1)}
STOPS = {
    "kill": (os.kill, signal.SIGTERM, 143),
    "kill_group": (os.killpg, signal.SIGTERM, 143),
    "ctrl_c": (os.killpg, signal.SIGINT, 1),
}


def saved_steps(folder):
    """Return the steps of the checkpoints that a signal or a failure has caused."""
    paths = [*filter(is_emergency, folder.rglob("*")), *folder.rglob("last-signal-*.ckpt")]
    return [torch.load(path, weights_only=True)["global_step"] for path in paths]


@pytest.mark.long
@pytest.mark.launches
@pytest.mark.parametrize("case", list(product(START_METHODS, STOPS, RANKS, STATES)), ids="-".join)
def test_a_signal_to_the_script_saves_and_ends_all_ranks(tmp_path, case):
    start_method, stop, ranks, state = case
    fault, reached = STATES[state]
    send, number, code = STOPS[stop]

    def after(process, out):
        for rank in range(2):
            wait_for(process, out / f"{reached}_{rank}")
        send(process.pid, number)
        process.wait(LIMIT)
        assert saved_steps(out), "a container ends with the script, so that must wait for the checkpoint"

    arguments = (*ENDLESS, "--fault", fault, "--start-method", start_method, *RANKS[ranks])
    ended = Program(arguments, after=after).run(tmp_path)
    assert ended.code == code, ended.printed
    assert min(saved_steps(tmp_path)) > 0
    assert "started again" not in ended.printed
    assert "killing it" not in ended.printed


@pytest.mark.long
@pytest.mark.launches
@pytest.mark.parametrize("ranks", RANKS)
def test_kill_ends_ranks_that_are_still_starting(tmp_path, ranks):
    def is_rank(process):
        with suppress(psutil.NoSuchProcess):
            return "--multiprocessing-fork" in process.cmdline()

    def after(process, out):
        until(lambda: any(map(is_rank, members(process.pid))))
        os.kill(process.pid, signal.SIGTERM)

    ended = Program((*ENDLESS, "--start-method", "spawn", *RANKS[ranks]), after=after).run(tmp_path)
    assert ended.code == 143, ended.printed


def fit_until(folder, stop, num_nodes=1, train=None, **options):
    """Train on two forked ranks without an end; rank 1 calls ``stop`` before its fourth step."""

    def before_batch(trainer, *_):
        time.sleep(0.01)
        if (trainer.global_rank, trainer.global_step) == (1, 3):
            stop()

    callbacks = [LambdaCallback(on_train_batch_start=before_batch), ModelCheckpoint(folder)]
    sizes = {"num_nodes": num_nodes, "devices": 2 // num_nodes, "max_epochs": -1, "limit_val_batches": 0}
    strategy = ElasticGossipStrategy(start_method="fork", **options)
    fit(folder, Linear(), strategy, train=train, callbacks=callbacks, enable_checkpointing=True, **sizes)


def kill_the_script():
    os.kill(os.getppid(), signal.SIGTERM)


@pytest.mark.forks
@pytest.mark.cases("False-1")
@pytest.mark.parametrize("min_replicas", [None, 1])
@pytest.mark.parametrize("exits", [False, True])
def test_the_scripts_own_handler_runs_once_in_a_process_and_stays(tmp_path, exits, min_replicas):
    def handler(*_):
        with (tmp_path / "handled").open("a") as file:
            file.write(f"{os.getpid()}\n")
        if exits:
            sys.exit(0)

    def kill_both():
        kill_the_script()
        signal.raise_signal(signal.SIGTERM)
        time.sleep(0.5)  # the launcher's request arrives within this step

    earlier = signal.signal(signal.SIGTERM, handler)
    try:
        with pytest.raises(SystemExit) as ended:
            fit_until(tmp_path, kill_both, min_replicas=min_replicas)
    finally:
        assert signal.signal(signal.SIGTERM, earlier) is handler
    assert ended.value.code == (0 if exits else 143)
    pids = (tmp_path / "handled").read_text().split()
    assert str(os.getpid()) in pids
    assert len(pids) == len(set(pids))
    assert saved_steps(tmp_path)


class Stream(IterableDataset):
    """Calls ``wait`` instead of yielding a seventh batch."""

    def __init__(self, wait):
        self.wait = wait

    def __iter__(self):
        yield from (regression()[index] for index in range(6))
        self.wait()


class Blocking:
    """Blocks the process that calls it. The first such process sends SIGTERM to the script, which is this test."""

    def __init__(self, folder):
        self.folder, self.script = folder, os.getpid()

    def __call__(self):
        (self.folder / f"blocked_{os.getpid()}").touch()
        with suppress(FileExistsError):
            (self.folder / "sent").touch(exist_ok=False)
            os.kill(self.script, signal.SIGTERM)
        time.sleep(2 * SOON)
        (self.folder / "outlived").touch()
        os._exit(1)

    def end(self, stop=None, **options):
        """Train until the script has ended as after SIGTERM, and has left no blocked process."""
        earlier = signal.signal(signal.SIGTERM, lambda *_: None)  # for a signal that comes after the end
        try:
            with pytest.raises(SystemExit) as ended:
                fit_until(self.folder, stop or (lambda: None), **options)
        finally:
            signal.signal(signal.SIGTERM, earlier)
        assert ended.value.code == 143
        pids = [int(path.name.split("_")[1]) for path in self.folder.glob("blocked_*")]
        assert pids
        until(lambda: not any(map(is_running, pids)))
        assert not (self.folder / "outlived").exists()


def is_running(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE


def set_grace(monkeypatch, seconds, patience=LIMIT):
    fixed = property(lambda self: patience, lambda self, timeout: None)
    monkeypatch.setattr(launchers.ReplicaMultiProcessingLauncher, "patience", fixed)
    monkeypatch.setattr(start, "grace_of", lambda timeout: seconds)


@pytest.mark.forks
@pytest.mark.cases("0-None")
@pytest.mark.parametrize("min_replicas", [None, 1])
@pytest.mark.parametrize("workers", [0, 1])
def test_ranks_that_wait_for_data_save_and_end(tmp_path, monkeypatch, workers, min_replicas):
    set_grace(monkeypatch, LIMIT)
    monkeypatch.setattr(blocked_ranks, "DEADLINE", 1)
    blocking = Blocking(tmp_path)
    blocking.end(train=DataLoader(Stream(blocking), num_workers=workers), min_replicas=min_replicas)
    assert saved_steps(tmp_path)


class StatefulLoader(DataLoader):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


@pytest.mark.long
@pytest.mark.forks
def test_a_stateful_loader_that_never_answers_is_interrupted_after_the_timeout(tmp_path, monkeypatch, capfd):
    set_grace(monkeypatch, LIMIT)
    monkeypatch.setattr(blocked_ranks.log, "warning", print)
    blocking = Blocking(tmp_path)
    blocking.end(train=StatefulLoader(Stream(blocking)), timeout=timedelta(seconds=8))  # not a hang guard
    assert saved_steps(tmp_path)
    assert "a resume skips that" in capfd.readouterr().out


@pytest.mark.forks
def test_a_validation_that_takes_too_long_is_cut_off(tmp_path, monkeypatch):
    class Endless(IterableDataset):
        def __iter__(self):
            kill_the_script()
            return repeat(regression()[0])

    set_grace(monkeypatch, LIMIT)
    monkeypatch.setattr(blocked_ranks, "DEADLINE", 1)
    settings = {"callbacks": [ModelCheckpoint(tmp_path)], "enable_checkpointing": True, "num_sanity_val_steps": 0}
    began = time.monotonic()
    with pytest.raises(SystemExit, match="143"):
        fit(tmp_path, Linear(), ElasticGossipStrategy(start_method="fork"), val=DataLoader(Endless()), **settings)
    assert time.monotonic() - began < SOON
    assert saved_steps(tmp_path) == [6]


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_a_rank_that_is_blocked_in_a_hook_is_interrupted_in_time_to_save(tmp_path, monkeypatch, caplog, min_replicas):
    set_grace(monkeypatch, LIMIT, patience=1)
    blocking = Blocking(tmp_path)
    blocking.end(blocking, min_replicas=min_replicas)
    assert saved_steps(tmp_path)
    assert "killing it" not in caplog.text


@pytest.mark.forks
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_ranks_that_cannot_be_interrupted_are_killed_with_their_workers(tmp_path, monkeypatch, min_replicas):
    def load():
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # as in native code, where no handler runs
        next(iter(DataLoader([0], num_workers=1, collate_fn=lambda rows: blocking())))

    set_grace(monkeypatch, 1, patience=1)
    blocking = Blocking(tmp_path)
    blocking.end(train=DataLoader(Stream(load)), min_replicas=min_replicas)


@pytest.mark.forks
@pytest.mark.cases("hook-None", "loader-1")
@pytest.mark.parametrize("min_replicas", [None, 1])
@pytest.mark.parametrize("place", ["hook", "loader"])
def test_work_that_outlasts_the_grace_is_finished(tmp_path, monkeypatch, place, min_replicas):
    both = multiprocessing.Barrier(2)

    def work(*_):
        if both.wait(LIMIT) == 0:
            kill_the_script()
        time.sleep(2.5)
        (tmp_path / f"finished_{os.getpid()}").touch()
        both.wait(LIMIT)

    monkeypatch.setattr(start, "grace_of", lambda timeout: 1)
    monkeypatch.setattr(blocked_ranks, "DEADLINE", LIMIT)
    in_hook, in_loader = {"callbacks": [LambdaCallback(on_train_end=work)]}, {"train": DataLoader(Stream(work))}
    where = in_hook if place == "hook" else in_loader
    strategy = ElasticGossipStrategy(start_method="fork", min_replicas=min_replicas)
    with pytest.raises(SystemExit, match="143"):
        fit(tmp_path, Linear(), strategy, max_epochs=1, limit_val_batches=0, **where)
    assert len(list(tmp_path.glob("finished_*"))) == 2


@pytest.mark.forks
@pytest.mark.cases("None")
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_repeated_signals_do_not_kill_a_rank_that_saves(tmp_path, monkeypatch, min_replicas):
    def save_slowly(*args, **kwargs):
        with suppress(FileExistsError):
            (tmp_path / "repeated").touch(exist_ok=False)
            for _ in range(4):  # as `while kill $pid; do sleep 0.5; done` does
                time.sleep(0.5)
                kill_the_script()
        save(*args, **kwargs)

    save = AtomicCheckpointIO.save_checkpoint
    monkeypatch.setattr(AtomicCheckpointIO, "save_checkpoint", save_slowly)
    with pytest.raises(SystemExit, match="143"):
        fit_until(tmp_path, kill_the_script, train=DataLoader(regression(8000)), min_replicas=min_replicas)
    assert saved_steps(tmp_path)


@pytest.mark.long
@pytest.mark.forks
def test_kill_on_one_node_stops_the_others_despite_min_replicas(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "_is_in_bad_fork", lambda: False)  # the nodes are forks too, and use no GPU

    def node(index):
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), NODE_RANK=str(index))
        with pytest.raises(SystemExit if index else RuntimeError, match="143"):
            fit_until(tmp_path / str(index), kill_the_script, num_nodes=2, min_replicas=1)

    port = free_port()
    assert fork(node, 2) == [0, 0]
    assert all(saved_steps(tmp_path / str(index)) for index in range(2))


@pytest.mark.long
@pytest.mark.forks
def test_a_survivor_saves_where_terminate_kills_as_on_windows(tmp_path, monkeypatch):
    monkeypatch.setattr(BaseProcess, "terminate", BaseProcess.kill)
    with pytest.raises(ProcessExitedException, match="process 1 terminated with exit code 7"):
        fit_until(tmp_path, lambda: os._exit(7), period=3)
    assert saved_steps(tmp_path)
