"""Shards and the run's store as forks of a process that has already imported torch: they start immediately.

A rank must not fork them itself, because they would inherit the locks that its threads hold at that moment. It asks a
fork server instead, which has one thread. The new process takes over the rank's namespaces, environment, working
directory and standard error. Like a real shard, it does not see what a test has patched.
"""

import ctypes
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any

import psutil

from helpers.process_list import is_running
from helpers.waiting import LIMIT, until
from lightning_gossip.__main__ import main as run_command
from lightning_gossip.parameter_server.__main__ import main as run_shard

PROGRAMS = {"shard": run_shard, "store": run_command}
NAMESPACES = ("pid", "net", "uts", "mnt")


class ForkServer:
    """A fork of the test process from before its first test. All later forks can use this object."""

    def __init__(self) -> None:
        self.requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self.pid = fork(self._serve, theirs)

    def close(self) -> None:
        self.requests.close()
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)

    def _serve(self, requests: socket.socket) -> None:
        self.requests.close()  # so the loop ends if the test process is killed
        os.setsid()  # Ctrl-C is for the tests
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
        while descriptors := socket.recv_fds(requests, 1, 4 + len(NAMESPACES))[1]:
            # If the rank's node is gone already, nobody waits for an answer.
            with suppress(OSError):
                enter("pid_for_children", descriptors[4])
                fork(become, *descriptors)
            for descriptor in descriptors:
                os.close(descriptor)


class ForkedProgram:
    """Replaces `subprocess.Popen` for one of the `PROGRAMS`."""

    def __init__(self, server: ForkServer, program: str, command: list[str], env: Any = None, **_: Any) -> None:
        stdin, write = os.pipe()
        read, stdout = os.pipe()
        self.stdin, self.stdout = os.fdopen(write, "w"), os.fdopen(read)
        self.returncode: int | None = None
        self._pipe, theirs = Pipe()
        namespaces = [os.open(f"/proc/thread-self/ns/{name}", os.O_RDONLY) for name in NAMESPACES]
        with theirs:
            socket.send_fds(server.requests, [b"!"], [stdin, stdout, 2, theirs.fileno(), *namespaces])
        for descriptor in (stdin, stdout, *namespaces):
            os.close(descriptor)
        arguments = command[2:]  # without the interpreter and its options
        request = [program, arguments, dict(env or os.environ), os.getcwd(), os.getpid()]
        self._pipe.send_bytes(json.dumps(request).encode())
        assert self._pipe.poll(LIMIT), f"the {program} did not start"
        self.pid = int(self._pipe.recv_bytes())

    def wait(self, timeout: float = LIMIT) -> int:
        if self.returncode is None:
            if not self._pipe.poll(timeout):
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            self.returncode = -signal.SIGKILL  # unless it has reported an exit code
            with self._pipe, suppress(EOFError):
                self.returncode = int(self._pipe.recv_bytes())
            until(lambda: not psutil.pid_exists(self.pid))
        return self.returncode

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)


def fork(function: Callable[..., None], *arguments: Any) -> int:
    """Call ``function`` in a fork, and return its process id. `multiprocessing` would list it as a test's child."""
    if pid := os.fork():
        return pid
    try:
        function(*arguments)
    except BaseException:  # noqa: BLE001 - printed; this process ends here
        traceback.print_exc()
    finally:
        os._exit(0)


def enter(name: str, namespace: int) -> None:
    """Enter a namespace unless this process is in it, so that only tests with their own namespaces need root."""
    if os.path.samestat(os.fstat(namespace), os.stat(f"/proc/self/ns/{name}")):
        return
    if ctypes.CDLL(None, use_errno=True).setns(namespace, 0):
        raise OSError(ctypes.get_errno(), f"cannot enter the {name} namespace")


def become(stdin: int, stdout: int, stderr: int, channel: int, *namespaces: int) -> None:
    """Run the requested program as if it were the requester's child, and report its process id and exit code."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, descriptor in enumerate((stdin, stdout, stderr)):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin, sys.stdout, sys.stderr = os.fdopen(0), os.fdopen(1, "w"), os.fdopen(2, "w", buffering=1)  # not pytest's
    logging.getLogger().handlers.clear()
    for name, namespace in zip(NAMESPACES, namespaces, strict=True):
        enter(name, namespace)
    pipe = Connection(channel)
    program, sys.argv, environment, folder, parent = json.loads(pipe.recv_bytes())
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    os.getppid = lambda: parent if is_running(parent) else 1
    pipe.send_bytes(b"%d" % os.getpid())
    code = 1
    try:
        code = PROGRAMS[program]()
    finally:
        with suppress(BrokenPipeError):  # it has outlived the requester
            pipe.send_bytes(b"%d" % code)
