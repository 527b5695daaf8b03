"""A link's connection on macOS and Windows: one TCP socket, with the calls of a gloo group of two that links use.

gloo runs on libuv there. A closed connection then ends no wait, and a payload that arrives for an abandoned receive
aborts the process. So a rank could not end before the timeout, nor outlive its partner.

Payloads are received in the order in which they were sent. Bytes move only while the link's thread sends or waits.
"""

import contextlib
import secrets
import selectors
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

from torch import Tensor
from torch.distributed import Store

from lightning_gossip.host.addresses import family_of

_PREFIX = struct.Struct("<qq")  # the tag and the size of a payload
_AT_ONCE = 2**22  # bytes; Windows would copy a whole payload
_CANDIDATES = 64
"""Accepted connections that may wait to identify themselves. The oldest gives way to a new one."""
_POLL = 0.05
"""Seconds between two checks whether the link was closed: not every system wakes a thread whose socket is shut down."""


class SocketGroup:
    """One end of a connection, for one thread; the constructor waits for the other end.

    Args:
        store: the store through which the ends find each other.
        index: the index of this end, 0 or 1. End 0 listens, until the other one has connected and sent the token that
            it has found in the store.
        address: the address of this node.
        timeout: the time limit for connecting.
        check: raises if the link was closed.

    Raises:
        RuntimeError: from every call, if the connection fails or the timeout is over.
    """

    def __init__(self, store: Store, index: int, address: str, timeout: timedelta, check: Callable[[], None]) -> None:
        self._check = check
        self._unsent = deque[memoryview]()
        with _as_runtime_error():
            if index == 0:
                with socket.create_server((address, 0), family=family_of(address)) as listener:
                    token = secrets.token_hex(16)
                    store.set("address", f"{address} {listener.getsockname()[1]} {token}")
                    self._line = self._accept(listener, token.encode(), time.monotonic() + timeout.total_seconds())
            else:
                host, port, token = store.get("address").decode().split()
                self._line = socket.create_connection((host, int(port)), timeout.total_seconds())
                self._line.sendall(token.encode())
            self._line.setblocking(False)
            self._line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> SimpleNamespace:
        """Start to send a tensor (1-D, host memory); the result's ``wait(timeout)`` completes all sends."""
        self._unsent += memoryview(_PREFIX.pack(tag, tensors[0].nbytes)), _bytes_of(tensors[0])
        with contextlib.suppress(OSError):  # a wait meets it again
            self._write()
        return SimpleNamespace(wait=self._flush)

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> SimpleNamespace:
        """Return an object whose ``wait(timeout)`` receives the next payload, which must have this tag and size."""
        return SimpleNamespace(wait=partial(self._receive, tensors[0], tag))

    def close(self) -> None:
        """Close the connection, which ends the waits of the other end."""
        self._line.close()

    def _accept(self, listener: socket.socket, token: bytes, deadline: float) -> socket.socket:
        """Return the connection that sends ``token``, and close all others, such as those of a port scanner."""
        received: dict[socket.socket, bytes] = {}
        listener.setblocking(False)
        try:
            while time.monotonic() < deadline:
                self._check()
                for line in _readable([listener, *received]):
                    if line is listener:
                        with contextlib.suppress(BlockingIOError, ConnectionError):  # it was reset in the backlog
                            received[listener.accept()[0]] = b""
                        continue
                    data = b""
                    with contextlib.suppress(OSError):
                        data = line.recv(len(token) - len(received[line]))
                    received[line] += data
                    if not data or len(received[line]) == len(token):
                        if secrets.compare_digest(received.pop(line), token):
                            return line
                        line.close()
                for line in list(received)[:-_CANDIDATES]:
                    del received[line]
                    line.close()
        finally:
            for line in received:
                line.close()
        raise RuntimeError("Timed out waiting for the other end")

    def _flush(self, timeout: timedelta) -> None:
        deadline = time.monotonic() + timeout.total_seconds()
        while self._unsent:
            self._await(self._line, selectors.EVENT_WRITE, deadline)
            with _as_runtime_error():
                self._write()

    def _receive(self, tensor: Tensor, tag: int, timeout: timedelta) -> None:
        deadline = time.monotonic() + timeout.total_seconds()
        prefix = memoryview(bytearray(_PREFIX.size))
        self._read(prefix, deadline)
        if (sent := _PREFIX.unpack(prefix)) != (tag, tensor.nbytes):
            raise RuntimeError(
                f"another message than expected arrived: {sent[1]} bytes for a buffer of {tensor.nbytes}"
            )
        self._read(_bytes_of(tensor), deadline)

    def _read(self, rest: memoryview, deadline: float) -> None:
        """Fill ``rest``, and send meanwhile: the other end may read only after it has received."""
        while rest:
            self._await(self._line, selectors.EVENT_READ | selectors.EVENT_WRITE * bool(self._unsent), deadline)
            with contextlib.suppress(OSError):  # what has arrived before the failure still counts
                self._write()
            with _as_runtime_error():
                if not (count := self._line.recv_into(rest)):
                    raise RuntimeError("Connection closed by peer")
                rest = rest[count:]

    def _write(self) -> None:
        while self._unsent:
            self._unsent[0] = self._unsent[0][self._line.send(self._unsent[0][:_AT_ONCE]) :]
            if not self._unsent[0]:
                self._unsent.popleft()

    def _await(self, line: socket.socket, events: int, deadline: float) -> None:
        with _as_runtime_error(), selectors.DefaultSelector() as selector:
            selector.register(line, events)
            while time.monotonic() < deadline:
                self._check()
                if selector.select(_POLL):
                    return
        raise RuntimeError("Timed out waiting for the other end")


def _readable(lines: list[socket.socket]) -> list[socket.socket]:
    with selectors.DefaultSelector() as selector:
        for line in lines:
            selector.register(line, selectors.EVENT_READ, line)
        return [key.data for key, _ in selector.select(_POLL)]


def _bytes_of(tensor: Tensor) -> memoryview:
    return tensor.numpy().data.cast("B")


@contextlib.contextmanager
def _as_runtime_error() -> Iterator[None]:
    """Raise the errors of a socket as gloo does; one that would block only ends the context."""
    try:
        yield
    except BlockingIOError:
        pass
    except OSError as error:
        raise RuntimeError(str(error)) from error
