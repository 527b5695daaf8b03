"""Shards and the run's store forked from the test process, where torch is already imported: they start immediately."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from functools import cache
from typing import Any, NoReturn

from helpers.waiting import LIMIT, TIMEOUT
from lightning_gossip.__main__ import main as run_command
from lightning_gossip.coordination.store.server import listen
from lightning_gossip.parameter_server.__main__ import main as run_shard


@cache
def warm_up_store() -> None:
    """Make each kind of store request once. Call it before forking ranks that will fork shards.

    torch initializes a C++ static at the first request of each kind. If a rank forks while its heartbeat or poller
    thread does that, the shard inherits the static's lock, and its own first request of that kind never returns.
    """
    store = listen("127.0.0.1", 0, TIMEOUT)
    store.set("key", "1")
    store.add("key", 1)
    store.append("key", "0")
    store.compare_set("key", "20", "1")
    store.multi_set(["key"], ["1"])
    store.check(["key"])
    store.wait(["key"])
    store.get("key")
    store.multi_get(["key"])
    store.num_keys()
    store.delete_key("key")


class ForkedShard:
    """Replace `subprocess.Popen` in `ShardProcess`: fork the test process, which has already imported torch."""

    main = staticmethod(run_shard)

    def __init__(self, command: list[str], **_: Any) -> None:
        stdin, write = os.pipe()
        read, stdout = os.pipe()
        self.returncode: int | None = None
        self.pid = os.fork()
        if self.pid == 0:
            serve(self.main, command[2:], stdin, stdout)  # without the interpreter and its options
        os.close(stdin)
        os.close(stdout)
        self.stdin, self.stdout = os.fdopen(write, "w"), os.fdopen(read)

    def wait(self, timeout: float = LIMIT) -> int:
        deadline = time.monotonic() + timeout
        while self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
            elif time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("a shard", timeout)
            else:
                time.sleep(0.01)
        return self.returncode

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)


class ForkedStore(ForkedShard):
    """Replace `subprocess.Popen` in `start_store` in the same way."""

    main = staticmethod(run_command)


def serve(main: Callable[[], int], arguments: list[str], stdin: int, stdout: int) -> NoReturn:
    """Run a command of the package in this process, with its own ends of two pipes."""
    code = 1
    try:
        os.dup2(stdin, 0)
        os.dup2(stdout, 1)
        logging.getLogger().handlers.clear()  # pytest's handlers write to descriptors that now belong to other files
        os.closerange(3, 1024)
        sys.stdin, sys.stdout, sys.stderr = os.fdopen(0), os.fdopen(1, "w"), os.fdopen(2, "w")  # not pytest's
        sys.argv = arguments
        code = main()
        sys.stderr.flush()
    except BaseException:  # noqa: BLE001 - printed; this process ends here
        traceback.print_exc()
        sys.stderr.flush()
    finally:
        os._exit(code)
