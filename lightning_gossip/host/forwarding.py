"""A rank's side of ``lightning-gossip run``: it listens at its node's address, and tells its launcher."""

import json
import os
import runpy
import signal
import socket
import sys
import warnings
from contextlib import suppress
from enum import IntEnum
from functools import wraps
from typing import Any

from lightning_gossip.host.import_hook import AfterImport

ADDRESS = "LIGHTNING_GOSSIP_ADDRESS"
"""Environment variable with this node's address in the run. Only the launcher sets it."""

_has_replaced_nccl = False
"""Whether the script has asked for a default process group with NCCL, and has got gloo."""

_passed = 0
"""The last :class:`Stage` that this process has passed."""


class Stage(IntEnum):
    """The points of a script at which a rank first needs the others. It may load data before each of them."""

    PROCESS_GROUP = 1
    TRAINING = 2


def own_address() -> str:
    """Return this node's address in the run, which is one of loopback; empty without such a launcher."""
    return os.environ.get(ADDRESS, "")


def launcher_at(address: str) -> str:
    """Return the name of the Unix socket of the launcher with that address. It is no file, so none can be left."""
    return f"\0lightning-gossip-{address}.socket"  # gVisor takes a name with a final slash for a folder


def _request(kind: str, *words: object) -> socket.socket:
    """Send a request of this rank to its launcher, and return the connection for the answer."""
    launcher = socket.socket(socket.AF_UNIX)
    try:
        launcher.settimeout(None)  # the script may have set a default for its downloads
        launcher.connect(launcher_at(own_address()))
        launcher.sendall(json.dumps([kind, int(os.environ.get("RANK", -1)), *words]).encode() + b"\n")
    except OSError:
        launcher.close()
        raise
    return launcher


def announce(lost_after: float = 0) -> None:
    """Wait until other nodes reach all ports at :func:`own_address`; call it before they learn of a new one.

    It does nothing without a launcher. The launcher limits the wait.

    Args:
        lost_after: if the run continues without lost ranks, the seconds of silence after which one is lost.
    """
    if own_address():
        with _request("ports", lost_after) as launcher:
            launcher.recv(1)


def relayed_nodes() -> list[int]:
    """Return the nodes to which this one connects through node 0. It needs a launcher, which limits the wait."""
    with _request("relayed") as launcher, launcher.makefile() as answer:
        return list(json.loads(answer.readline() or "[]"))


def wait_for_ranks(stage: Stage, world_size: int, min_ranks: int | None = None, restarts: int = 0) -> list[int]:
    """Wait until the other ranks have reached ``stage``, for up to the launcher's ``--wait``.

    It returns at once without a launcher, and if this process has passed the stage before.

    Args:
        stage: what this rank is about to do.
        world_size: the number of ranks that do so. A subset of the launcher's ranks does not wait.
        min_ranks: the number of ranks with which the run can start; None if it needs all.
        restarts: how often the launcher should restart this rank after a failure.

    Returns:
        The ranks without which the run starts.

    Raises:
        RuntimeError: if the run has failed.
    """
    global _passed
    if not own_address() or stage <= _passed or str(world_size) != os.environ.get("WORLD_SIZE"):
        return []
    with _request("arrived", stage, min_ranks, restarts) as launcher, launcher.makefile() as answer:
        cause, absent = json.loads(answer.readline() or '["the script has changed the variable RANK", []]')
    if cause:
        raise RuntimeError(f"The run cannot start: {cause}")
    _passed = stage
    return absent


class TrainingWatch:
    """Tells the launcher that this rank is training, until :meth:`close`, and learns from it if the run fails."""

    def __init__(self) -> None:
        self._launcher = _request("training")
        self._launcher.setblocking(False)

    def failure(self) -> str:
        """Return why the run has failed; empty if it has not. It does not block."""
        with suppress(OSError, ValueError):  # nothing has arrived, or not all of it
            return json.loads(self._launcher.recv(1 << 16, socket.MSG_PEEK))[0]
        return ""

    def close(self, origin: int = -1, event: str = "") -> None:
        """Report that this rank has left training; if the run has stopped, the rank at which that began, and how."""
        with self._launcher, suppress(OSError):
            self._launcher.sendall(f"{json.dumps(['done', origin, event])}\n".encode())


def may_use_nccl(size: int) -> bool:
    """Whether the script has asked for NCCL, and groups of so many neighbouring ranks fill this node."""
    return _has_replaced_nccl and int(os.environ["LOCAL_WORLD_SIZE"]) % size == 0


def run_script() -> None:
    """Run this process's arguments, a script or ``-m`` and a module, as Python does. A launcher starts ranks so."""
    _end_with_launcher()
    sys.meta_path.insert(0, AfterImport(["torch.distributed"], _use_own_address))
    is_module = sys.argv[1] == "-m"
    del sys.argv[: 1 + is_module]
    sys.path.insert(0, os.getcwd() if is_module else os.path.dirname(os.path.realpath(sys.argv[0])))
    if is_module:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(os.path.abspath(sys.argv[0]), run_name="__main__")


def _end_with_launcher() -> None:
    """Let the system kill this rank's process group when its connection to the launcher closes, as after SIGKILL."""
    import fcntl

    with socket.socket(socket.AF_UNIX) as launcher:
        launcher.connect(launcher_at(own_address()))  # first, because gVisor also signals a completed connection
        fcntl.fcntl(launcher, fcntl.F_SETOWN, -os.getpid())  # each rank has a process group of its own
        fcntl.fcntl(launcher, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(launcher, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
        with suppress(BlockingIOError):
            launcher.recv(1)
            sys.exit("the launcher has exited")  # before the signal was set up
        launcher.detach()


def _use_own_address(dist: Any) -> None:
    """Make groups listen at :func:`own_address`. torch can only be told an interface, and NCCL cannot use it."""
    gloo = dist.ProcessGroupGloo
    construct = dist.ProcessGroupGloo.__init__
    init = dist.init_process_group

    def with_device(self: Any, store: Any, rank: int, size: int, options: Any = None, **named: Any) -> None:
        if not isinstance(options, gloo._Options):
            timeout = named.get("timeout", options)
            options = gloo._Options()
            options._devices = [gloo.create_device(own_address())]
            options._timeout = timeout or options._timeout
            announce()
        construct(self, store, rank, size, options)

    @wraps(init)
    def with_gloo(backend: str | None = None, *args: Any, **named: Any) -> Any:
        global _has_replaced_nccl
        _has_replaced_nccl = "nccl" in backend.lower() if backend else sys.modules["torch"].cuda.is_available()
        if _has_replaced_nccl:
            warnings.warn("`lightning-gossip run` uses gloo between nodes, and NCCL only within one", stacklevel=2)
            backend, named["device_id"] = "gloo", None
        given = dict(zip(("init_method", "timeout", "world_size", "rank", "store"), args, strict=False)) | named
        if given.get("store") is None:
            size = given.get("world_size", -1)
            wait_for_ranks(Stage.PROCESS_GROUP, int(os.environ.get("WORLD_SIZE", 1)) if size == -1 else size)
        return init(backend, *args, **named)

    gloo.__init__ = with_device
    dist.init_process_group = dist.distributed_c10d.init_process_group = with_gloo
