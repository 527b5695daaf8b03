"""The rank processes of one node: their start, their restarts and their shutdown.

torch's ``start_processes`` does not fit: it terminates all local ranks when one fails, while they may be writing a
checkpoint or be able to continue. When the run fails, what happens to a rank depends on what it has to lose:

===============================  ======================================================================================
the rank                         what happens
===============================  ======================================================================================
has not connected to the others  it gets SIGTERM, and SIGKILL after :data:`GRACE`
is training                      it is told the cause and raises it; SIGKILL follows after ``--shutdown-timeout``
is outside training              it runs to its end, as under torchrun, because it may be exporting the model. If a rank
                                 on its own node has failed, ``--shutdown-timeout`` applies
===============================  ======================================================================================
"""

import math
import os
import signal
import subprocess
import sys
import time
from argparse import Namespace
from contextlib import suppress
from dataclasses import dataclass

from lightning_gossip.host import forwarding
from lightning_gossip.host.forwarding import Stage
from lightning_gossip.host.restarts import restart_time
from lightning_gossip.tools.run.messages import RankStatus, State, ranks_of, tell

GRACE = 30
"""Seconds to exit after a signal, as under torchrun, for ranks that cannot have a checkpoint to write yet."""

_BOOTSTRAP = "from lightning_gossip.tools.run.bootstrap import main; main()"


@dataclass(kw_only=True)
class Rank:
    """One process of a rank. Its launcher fills in what the process reports.

    Attributes:
        stage, min_ranks: see :class:`~.messages.RankStatus`.
        is_connected: whether it has passed a start-up stage with the other ranks.
        runs: the number of training runs that it has entered and not left.
        watches: the number of those whose connection has not closed, and may hold an unread message.
        stopped_by: what has stopped its last training run, with the rank and its node; empty if nothing has.
        restarts, max_restarts: how often the rank has been restarted, and how often it may be.
        restart_at: when it is due to be restarted, after a failure.
    """

    number: int
    process: subprocess.Popen[bytes]
    stage: int = 0
    min_ranks: int | None = None
    is_connected: bool = False
    trainings: int = 0
    watches: int = 0
    stopped_by: str = ""
    restarts: int = 0
    max_restarts: int = 0
    restart_at: float | None = None
    signalled_at: float = math.inf
    is_killed: bool = False

    @property
    def is_running(self) -> bool:
        """Whether the process was running at the last :meth:`LocalRanks.poll`."""
        return self.process.returncode is None

    @property
    def status(self) -> RankStatus:
        """What the relay needs to know about this rank."""
        return RankStatus(self.number, self.stage, self.min_ranks, self.trainings > 0, self.process.returncode)

    @property
    def failure(self) -> str:
        """How the process has failed; empty if it has not."""
        code = self.process.returncode
        return f"rank {self.number} has ended with code {code}" if code else ""

    def arrive(self, stage: int, min_ranks: int | None, max_restarts: int) -> None:
        """Note that the process has reached a start-up stage."""
        if min_ranks is not None and max_restarts:
            if self.stage == Stage.PROCESS_GROUP:
                tell(f"warning: rank {self.number} cannot be restarted alone, because it calls `init_process_group`")
            else:
                self.max_restarts = max_restarts
        self.stage = max(self.stage, stage)
        self.min_ranks = min_ranks

    def send(self, number: int, to_children: bool = True) -> None:
        """Send a signal to the process, and by default to its process group."""
        with suppress(ProcessLookupError):
            (os.killpg if to_children else os.kill)(self.process.pid, number)

    def terminate(self, number: int) -> None:
        """Ask the process to exit."""
        self.signalled_at = min(self.signalled_at, time.monotonic())
        # a DataLoader raises in the rank when SIGTERM kills a worker, which would interrupt the checkpoint
        self.send(number, to_children=not (self.is_connected and number == signal.SIGTERM))


class LocalRanks:
    """Supervises the ranks of this node. No method blocks, except for :meth:`close`."""

    def __init__(self, job: Namespace) -> None:
        self._job = job
        self.by_number: dict[int, Rank] = {}
        self._failed_at = math.inf

    @property
    def running(self) -> list[Rank]:
        """The ranks whose processes are running."""
        return [rank for rank in self.by_number.values() if rank.is_running]

    @property
    def is_done(self) -> bool:
        """Whether all ranks have exited, and none will be restarted."""
        return not self.running and all(rank.restart_at is None for rank in self.by_number.values())

    @property
    def failure(self) -> str:
        """Why the lowest failed rank has failed; empty if all have succeeded or are running."""
        return next((rank.stopped_by or rank.failure for rank in self.by_number.values() if rank.failure), "")

    @property
    def were_terminated(self) -> bool:
        """Whether a rank was asked to exit, so that its exit code does not show whether it has finished."""
        return any(rank.signalled_at < math.inf for rank in self.by_number.values())

    def start(self, state: State) -> None:
        """Start all ranks of this node."""
        for number in ranks_of(state.node, state.sizes):
            self._start(number, state)

    def _start(self, number: int, state: State, restarts: int = 0, max_restarts: int = 0) -> None:
        command = [sys.executable, "-uPc", _BOOTSTRAP, *self._job.program]
        process = subprocess.Popen(command, env=environment_of(number, state, restarts), start_new_session=True)
        self.by_number[number] = Rank(number=number, process=process, restarts=restarts, max_restarts=max_restarts)

    def poll(self) -> list[Rank]:
        """Return the ranks that have failed since the last call, and schedule their restarts."""
        failed = [rank for rank in self.running if rank.process.poll()]
        for rank in failed:
            rank.restart_at = restart_time(time.monotonic(), rank.restarts, rank.max_restarts)
        return failed

    def restart_due(self, state: State, is_ending: bool) -> None:
        """Restart the failed ranks whose delay is over, if another rank is training that they can rejoin."""
        for rank in list(self.by_number.values()):
            if is_ending:
                rank.restart_at = None
            if rank.restart_at is None or time.monotonic() < rank.restart_at:
                continue
            rank.restart_at = None
            if state.is_training:
                tell(f"{rank.failure}; restarting it ({rank.restarts + 1} of {rank.max_restarts})")
                self._start(rank.number, state, rank.restarts + 1, rank.max_restarts)
            else:
                tell(f"rank {rank.number} is not restarted, because no other rank is training that it could rejoin")

    def shut_down(self) -> None:
        """Begin the shutdown after the run has failed; see the table above."""
        self._failed_at = time.monotonic()
        for rank in self.running:
            if not rank.is_connected:
                rank.terminate(signal.SIGTERM)

    def kill_overdue(self) -> None:
        """Kill the ranks whose time to exit is over."""
        for rank in self.running:
            since = min(rank.signalled_at, self._failed_at if rank.trainings or self.failure else math.inf)
            limit = self._job.shutdown_timeout if rank.is_connected else min(GRACE, self._job.shutdown_timeout)
            if time.monotonic() > since + limit and not rank.is_killed:
                setting = " (`--shutdown-timeout`)" if rank.is_connected else ""
                tell(f"rank {rank.number} has not exited within {limit:g} s{setting}; killing it")
                rank.send(signal.SIGKILL)
                rank.is_killed = True

    def close(self) -> None:
        """Kill the ranks that still run, and the child processes that terminated ranks have left behind."""
        for rank in self.by_number.values():
            if rank.is_running or rank.signalled_at < math.inf:
                rank.send(signal.SIGKILL)
        for rank in self.running:
            with suppress(subprocess.TimeoutExpired):  # such as a process that hangs in a driver
                rank.process.wait(GRACE)


def environment_of(rank: int, state: State, restarts: int) -> dict[str, str]:
    """Return the environment of a rank on this node that has been restarted ``restarts`` times on its own."""
    local_ranks = ranks_of(state.node, state.sizes)
    defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": 1}
    if len(local_ranks) > 1:  # else each rank would start a thread for every core; Lightning divides them likewise
        defaults["OMP_NUM_THREADS"] = max(1, len(os.sched_getaffinity(0)) // len(local_ranks))
    variables = {
        forwarding.ADDRESS: state.address,
        "MASTER_ADDR": f"{state.network}.0",
        "MASTER_PORT": state.store_port,
        "RANK": rank,
        "WORLD_SIZE": sum(state.sizes),
        "LOCAL_RANK": local_ranks.index(rank),
        "LOCAL_WORLD_SIZE": len(local_ranks),
        "NODE_RANK": state.node,
        "GROUP_RANK": state.node,
        "GROUP_WORLD_SIZE": len(state.sizes),
        "ROLE_NAME": "default",
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": sum(state.sizes),
        "TORCHELASTIC_RUN_ID": state.network,
        "TORCHELASTIC_RESTART_COUNT": state.restart_count + restarts,
        "TORCHELASTIC_MAX_RESTARTS": state.max_restarts,
        "TORCHELASTIC_ERROR_FILE": "",  # torch's `@record` then logs the error
        "TORCHELASTIC_USE_AGENT_STORE": True,
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
    }
    return {name: str(value) for name, value in {**defaults, **os.environ, **variables}.items()}
