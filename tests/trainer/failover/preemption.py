"""Runs a whole script on three forked ranks, kills one of them in a hook, and starts its script again."""

import gc
import json
import logging
import multiprocessing
import os
import signal
import sys
import tempfile
import traceback
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from helpers.ports import free_port
from helpers.waiting import LIMIT, until
from lightning.pytorch.profilers import Profiler
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from lightning_gossip.coordination import arrivals
from lightning_gossip.coordination.store import server

RANKS = 3
PATIENCE = LIMIT


@dataclass(frozen=True)
class Preemption:
    """Which rank is killed in which hook of the module, and when it returns.

    Attributes:
        epoch: in which it is killed; None for the first call of the hook.
        returns: the epoch in which the others wait for it to rejoin; None if it is not restarted.
        late: whether it is ready only after the others have trained all batches of that epoch, if they can.
    """

    rank: int
    hook: str
    epoch: int | None = None
    returns: int | None = None
    late: bool = False


class Node(Profiler):
    """Applies a preemption to one process, and records what it trains.

    Lightning tells a profiler of every hook.
    """

    def __init__(self, folder, rank, preemption, restarted):
        super().__init__()
        self.folder, self.rank, self.preemption, self.restarted = folder, rank, preemption, restarted
        self.trainer = None
        self._has_called_back = False

    def record(self, event, **values):
        with open(self.folder / "events.jsonl", "a") as file:
            file.write(json.dumps({"event": event, "rank": self.rank, "restarted": self.restarted, **values}) + "\n")

    def start(self, action_name):
        if not action_name.startswith("[LightningModule]"):
            return
        hook, trainer, plan = action_name.rpartition(".")[2], self.trainer, self.preemption
        epoch = trainer.current_epoch
        if (self.rank, hook, self.restarted) == (plan.rank, plan.hook, False) and plan.epoch in (None, epoch):
            self.record("killed", epoch=epoch)
            os.kill(os.getpid(), signal.SIGKILL)
        if hook == "on_train_batch_start" and epoch == plan.returns and self.rank != plan.rank:
            self._let_rank_return()
        elif hook == "on_fit_start" and self.restarted and plan.late and not trainer.strategy.scheme.synchronous:
            until(self._others_wait, PATIENCE, 0.02)
        elif hook == "on_train_batch_end":
            samples = trainer._results.batch[-1].tolist()
            self.record("batch", epoch=epoch, samples=samples, smoothing=trainer.lightning_module.smoothing)
        elif hook == "on_train_epoch_end":
            self.record("epoch", epoch=epoch, step=trainer.global_step, balanced=trainer.strategy.batches.is_balanced)

    def stop(self, action_name):
        pass

    def _let_rank_return(self):
        """Hold back each step until the admission needs it, so that the rank returns in this epoch on any node."""
        (self.folder / "restart").touch()
        coordinator, is_first = self.trainer.strategy.coordinator, not self._has_called_back
        self._has_called_back = True

        def may_step():
            if is_first and (coordinator.candidate or not self.trainer.is_global_zero):
                return True
            is_admitted = coordinator.process_of(self.preemption.rank).incarnation > 0
            return is_admitted or coordinator.actions.called or (self.folder / "gave up").exists()

        until(may_step, PATIENCE, 0.02)

    def _others_wait(self):
        coordinator = self.trainer.strategy.coordinator
        arrived = arrivals.read(coordinator._store, arrivals.key_of(coordinator._barriers + 1))
        return len({arrival.rank for arrival in arrived}) == RANKS - 1


@dataclass
class Outcome:
    """What the processes of a run have left in its folder."""

    folder: Path

    def events(self, event, **wanted):
        lines = map(json.loads, (self.folder / "events.jsonl").read_text().splitlines())
        return [line for line in lines if (wanted | {"event": event}).items() <= line.items()]

    @property
    def errors(self):
        return {event["rank"]: event["text"] for event in self.events("raised")}

    @property
    def finished(self):
        return sorted(event["rank"] for event in self.events("finished"))

    def printed(self, rank):
        return (self.folder / f"printed_{rank}.txt").read_text()


def run_preempted(folder, script, preemption):
    """Call ``script`` with a `Node` in the process of each rank, as a cluster's scheduler would start it."""
    gc.collect()  # otherwise the ranks would destroy objects of earlier tests, whose threads a fork does not have
    port, processes = free_port(), []
    store = server.start_store(port, "127.0.0.1")
    scratch = tempfile.TemporaryDirectory()  # a killed rank leaves the sockets of its loader's workers

    def start(rank, restarted=False):
        arguments = script, Node(folder, rank, preemption, restarted), port, scratch.name
        processes.append(multiprocessing.get_context("fork").Process(target=_run_rank, args=arguments))
        processes[-1].start()

    def have_ended():
        alive = [process.is_alive() for process in processes]
        if len(alive) == RANKS and not alive[preemption.rank] and (folder / "restart").exists():
            start(preemption.rank, restarted=True)
            return False
        if alive[RANKS:] == [False]:
            (folder / "gave up").touch()
        return not any(alive)

    try:
        for rank in range(RANKS):
            start(rank)
        until(have_ended, 2 * PATIENCE, 0.02)
    finally:
        for process in processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join()
        store.kill()
        store.wait()
        store.stdin.close()
        scratch.cleanup()
    return Outcome(folder)


def _run_rank(script, node, port, scratch):
    os.setsid()
    torch.set_num_threads(1)
    tempfile.tempdir = scratch
    os.environ.update({server.VARIABLE: "True"}, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    os.environ["LOCAL_RANK"], rank_zero_only.rank = str(node.rank), node.rank
    with open(node.folder / f"printed_{node.rank}.txt", "a", buffering=1) as printed:
        sys.stdout = sys.stderr = printed
        logging.getLogger().handlers[:] = [logging.StreamHandler(printed)]
        try:
            script(node)
            node.record("finished")
        except Exception:  # noqa: BLE001 - given to the test
            node.record("raised", text=traceback.format_exc())
