"""Processes of :mod:`multiprocessing`'s fork server that can outlive it.

A signal to the process group also ends the server. :mod:`multiprocessing` then reports an exit code for all its
children, although they may still be loading data or saving, and no longer kills them. It starts another server for the
next process, but only once the first one has ended completely. That one imports the script again, which may take longer
than a run has after a signal. So a server that is started for these processes outlasts it (:mod:`.lasting_server`).
"""

import math
import os
import signal
import sys
import time
from contextlib import suppress
from typing import Any, override

import psutil

from lightning_gossip.host.process_id import identify, is_gone

_POLL = 0.01

_LASTING = f"{__package__}.lasting_server"

_SERVER_ENDING = 10.0
"""Seconds for a server to end after it has closed its connections."""

_SERVER_GONE = 255
"""The exit code that is reported for the children of a server that has ended."""


class ForkServerChild:
    """A process that a fork server has started, with the part of ``multiprocessing.Process`` that launchers use."""

    def __init__(self, process: Any) -> None:
        self.pid = process.pid
        self._process = process
        self._identity = identify(process.pid)

    def is_alive(self) -> bool:
        """Whether the process is running."""
        return self.exitcode is None

    @property
    def exitcode(self) -> int | None:
        """The exit code; None while the process runs, and 255 if it has outlived the server."""
        return _exit_code(self._process, self._identity)

    def kill(self) -> None:
        """Kill the process, unless it has ended."""
        if not _has_ended(self._identity, self.pid):
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


def _exit_code(process: Any, identity: str) -> int | None:
    code: int | None = process.exitcode
    return None if code == _SERVER_GONE and not _has_ended(identity, process.pid) else code


def _has_ended(identity: str, pid: int) -> bool:
    return is_gone(identity) or not psutil.pid_exists(pid)


if sys.platform != "win32":  # which has no fork server
    from multiprocessing import forkserver
    from multiprocessing.context import ForkServerContext, ForkServerProcess

    def _await_killed_server() -> bool:
        """Wait until the server has ended, and return whether a signal was the cause."""
        pid = vars(forkserver)["_forkserver"]._forkserver_pid
        deadline = time.monotonic() + _SERVER_ENDING
        while time.monotonic() < deadline:
            if ended := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):  # multiprocessing reaps it
                return ended.si_code == os.CLD_KILLED
            time.sleep(_POLL)
        return False

    def _shelter_next_server() -> None:
        server = vars(forkserver)["_forkserver"]
        if _LASTING not in server._preload_modules:  # `set_forkserver_preload` would reset the script's `on_error`
            server._preload_modules = [_LASTING, *server._preload_modules]

    class _Process(ForkServerProcess):
        @override
        def start(self) -> None:
            _shelter_next_server()
            try:
                super().start()
            except ConnectionError, EOFError:
                if not _await_killed_server():
                    raise
                super().start()
            self._served = identify(self.pid or 0)

        @override
        def is_alive(self) -> bool:
            return super().is_alive() or (self.pid is not None and _exit_code(self, self._served) is None)

        @override
        def join(self, timeout: float | None = None) -> None:
            deadline = time.monotonic() + (math.inf if timeout is None else timeout)
            super().join(timeout)
            while self.is_alive() and time.monotonic() < deadline:
                time.sleep(_POLL)

    class Context(ForkServerContext):
        """The start method ``"forkserver"``, with processes whose ``is_alive`` and ``join`` need no server."""

        Process = _Process
