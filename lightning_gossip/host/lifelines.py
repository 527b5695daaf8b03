"""Idle connections by which a process notices at once that one on another node has ended.

A process has ended if its connection has closed, and its node then refuses a new one. Neither suffices alone: a
router may close a connection, and a firewall may refuse one. Nothing is sent, so a brief outage closes none.
"""

import errno
import os
import socket
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress

from lightning_gossip.host.addresses import family_of
from lightning_gossip.host.keepalive import keep_alive

_CONNECTING = (errno.EINPROGRESS, errno.EALREADY, errno.EWOULDBLOCK, 10022)  # the last two on Windows: WSAEINVAL
_CLOSED = (errno.ECONNRESET, errno.ECONNABORTED, errno.EPIPE)

_all: weakref.WeakSet[Lifelines] = weakref.WeakSet()


class Lifelines:
    """The port at which others watch this process, and its connections to their ports. No call waits."""

    def __init__(self, host: str) -> None:
        self._listener = socket.create_server((host, 0), family=family_of(host), backlog=socket.SOMAXCONN)
        self._listener.setblocking(False)
        self.address = f"{host} {self._listener.getsockname()[1]}"
        self._lock = threading.Lock()
        self._watchers: list[socket.socket] = []
        self._lines: dict[str, socket.socket] = {}  # by the name of a process, because another may get its port
        self._reached: set[str] = set()  # those whose last attempt to connect has succeeded
        self._gone: set[str] = set()
        _all.add(self)

    def accept(self) -> None:
        """Accept new watchers, and drop those that have left; call it now and then."""
        with self._lock, suppress(OSError):
            self._watchers = [line for line in self._watchers if _is_open(line)]
            while True:
                self._watchers.append(self._listener.accept()[0])
                self._watchers[-1].setblocking(False)
                keep_alive(self._watchers[-1])  # a node that is turned off closes nothing

    def release(self, is_obsolete: Callable[[str], bool]) -> None:
        """Close the connections to the processes whose names satisfy ``is_obsolete``."""
        with self._lock:
            for name in list(filter(is_obsolete, self._lines)):
                self._lines.pop(name).close()

    def is_gone(self, name: str, address: str) -> bool:
        """Whether the process ``name``, which has this :attr:`address`, has ended since an earlier call reached it."""
        self.reach(name, address)
        return name in self._gone

    def reach(self, name: str, address: str) -> None:
        """Begin or renew the connection to a process, and note if it has ended; call it now and then."""
        host, port = address.split()
        with self._lock, suppress(OSError):  # such as no free descriptor, which says nothing about that process
            while name not in self._gone and self._listener.fileno() >= 0:
                if (line := self._lines.get(name)) is None:
                    line = self._lines[name] = socket.socket(family_of(host))
                    line.setblocking(False)
                # only on Linux does a repeated `connect` return the failure of the first
                result = line.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) or line.connect_ex((host, int(port)))
                if is_connected := result in (0, errno.EISCONN):
                    self._reached.add(name)
                if result in _CONNECTING or (is_connected and _is_open(line)):
                    break
                self._lines.pop(name).close()
                if result == errno.ECONNREFUSED and name in self._reached:
                    self._gone.add(name)
                if not is_connected and result not in _CLOSED:  # an ending process may close its port last
                    self._reached.discard(name)
                    break

    def close(self) -> None:
        """Close the port and all connections: to the others, this process has ended."""
        with self._lock:
            for line in (self._listener, *self._watchers, *self._lines.values()):
                line.close()


def _is_open(line: socket.socket) -> bool:
    """Whether the other end is still there; if not, close this one."""
    try:
        if line.recv(1):
            return True
    except BlockingIOError:
        return True
    except OSError:
        pass
    line.close()
    return False


def _close_inherited() -> None:
    """Keep a forked process, such as a loader's worker, from holding the port of a rank that has ended."""
    for lifelines in _all:
        lifelines._lock = threading.Lock()  # a thread of the parent may have held it
        lifelines.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited)
