"""A rank's side of ``lightning-gossip run``: it listens at its machine's address, and tells its launcher."""

from __future__ import annotations

import os
import runpy
import signal
import socket
import sys
import warnings
from functools import wraps
from typing import Any

from lightning_gossip.host.import_hook import AfterImport

ADDRESS = "LIGHTNING_GOSSIP_ADDRESS"
"""Environment variable with this machine's address in the run. Only the launcher sets it."""

_has_replaced_nccl = False
"""Whether the program has asked for a default process group with NCCL, and has got gloo."""


def own_address() -> str:
    """Return this machine's address in the run, which is one of loopback; empty without such a launcher."""
    return os.environ.get(ADDRESS, "")


def launcher_at(address: str) -> str:
    """Return the name of the Unix socket of the launcher with that address. It is no file, so none can be left."""
    return f"\0lightning-gossip/{address}/"


def announce(lost_after: float = 0) -> None:
    """Wait until other machines reach all ports at :func:`own_address`; call it before they learn of a new one.

    It does nothing without a launcher. The launcher limits the wait.

    Args:
        lost_after: if the run continues without lost ranks, the seconds of silence after which one is lost.
    """
    if own_address():
        with socket.socket(socket.AF_UNIX) as launcher:
            launcher.connect(launcher_at(own_address()))
            launcher.sendall(f"[{lost_after}]\n".encode())
            launcher.recv(1)


def may_use_nccl(size: int) -> bool:
    """Whether the program has asked for NCCL, and groups of so many neighbouring ranks fill this machine."""
    return _has_replaced_nccl and int(os.environ["LOCAL_WORLD_SIZE"]) % size == 0


def run_program() -> None:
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
        fcntl.fcntl(launcher, fcntl.F_SETOWN, -os.getpid())  # torch gives each rank a group of its own
        fcntl.fcntl(launcher, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(launcher, fcntl.F_SETFL, os.O_ASYNC)
        launcher.connect(launcher_at(own_address()))
        launcher.detach()


def _use_own_address(dist: Any) -> None:
    """Make groups listen at :func:`own_address`. torch can only be told an interface, and NCCL cannot use it."""
    gloo, construct, init = dist.ProcessGroupGloo, dist.ProcessGroupGloo.__init__, dist.init_process_group

    def with_device(self: Any, store: Any, rank: int, size: int, options: Any = None, **named: Any) -> None:
        if not isinstance(options, gloo._Options):
            timeout, options = named.get("timeout", options), gloo._Options()
            options._devices, options._timeout = [gloo.create_device(own_address())], timeout or options._timeout
            announce()
        construct(self, store, rank, size, options)

    @wraps(init)
    def with_gloo(backend: str | None = None, *args: Any, **named: Any) -> Any:
        global _has_replaced_nccl
        _has_replaced_nccl = "nccl" in backend.lower() if backend else sys.modules["torch"].cuda.is_available()
        if _has_replaced_nccl:
            warnings.warn("`lightning-gossip run` uses gloo between machines, and NCCL only within one", stacklevel=2)
            backend, named["device_id"] = "gloo", None
        return init(backend, *args, **named)

    gloo.__init__ = with_device
    dist.init_process_group = dist.distributed_c10d.init_process_group = with_gloo
