"""Measurements between two nodes for ``lightning-gossip check``: TCP to a port that the system chooses, as links."""

import secrets
import select
import socket
import socketserver
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from lightning_gossip.host.addresses import family_of

PATIENCE = 3.5
"""Seconds to wait for a connection or an answer: TCP repeats a lost request after one second and after three."""

_CLOCK, _RATE = b"c", b"r"
_NUMBER = struct.Struct("!d")
_CHUNK = 1 << 18

Target = tuple[str, int, str]
"""Address and port of a node's server, and the token that tells it from other servers."""


@contextmanager
def answering(address: str) -> Iterator[Target]:
    """Return a context in which this node answers probes at ``address``."""
    token = secrets.token_hex(8)

    class Server(socketserver.ThreadingTCPServer):
        address_family = family_of(address)
        daemon_threads = True
        request_queue_size = socket.SOMAXCONN

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):  # the other end reports it
                _answer(self.request, token)

    with Server((address, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), name="probes", daemon=True).start()
        try:
            yield address, server.server_address[1], token
        finally:
            server.shutdown()


def _answer(connection: socket.socket, token: str) -> None:
    connection.settimeout(PATIENCE)
    if _receive(connection, len(token)) != token.encode():
        return
    while _receive(connection, 1) == _CLOCK:
        connection.sendall(_NUMBER.pack(time.time()))
    seconds = _number(connection)
    _received_mbit(connection, seconds / 3)  # TCP starts slowly, and a limited link may allow a burst
    connection.sendall(_NUMBER.pack(_received_mbit(connection, 2 * seconds / 3)))
    _received_mbit(connection, PATIENCE)  # closing with unread data could discard the answer


def _received_mbit(connection: socket.socket, seconds: float) -> float:
    buffer = bytearray(_CHUNK)
    count = 0
    began = time.monotonic()
    while size := connection.recv_into(buffer):  # at least once on a busy node, because a rate of 0 means a stall
        count += size
        if time.monotonic() - began >= seconds:
            break
    return 8e-6 * count / (time.monotonic() - began)


def round_trip(target: Target) -> tuple[float, float]:
    """Return the shortest of five round trips, and how far the other clock is ahead, both in seconds.

    Raises:
        OSError: if the node does not answer.
    """
    trips = []
    with _connect(target) as connection:
        for _ in range(5):
            began = time.monotonic()
            connection.sendall(_CLOCK)
            theirs = _number(connection)
            seconds = time.monotonic() - began
            trips.append((seconds, theirs + seconds / 2 - time.time()))
    return min(trips)


def rate(target: Target, seconds: float) -> float:
    """Send for ``seconds``, and return the Mbit/s that arrived.

    Raises:
        OSError: if the transfer stalls.
    """
    data = secrets.token_bytes(_CHUNK)  # a tunnel could compress zeros
    with _connect(target) as connection:
        # discard unsent data at the end, which would slow down the next measurement
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.sendall(_RATE + _NUMBER.pack(seconds))
        deadline = time.monotonic() + seconds + PATIENCE
        while (left := deadline - time.monotonic()) > 0:
            answered, has_room, _ = select.select([connection], [connection], [], left)
            if answered:
                return _number(connection)
            if has_room:
                connection.send(data)
    raise TimeoutError("timed out")


@contextmanager
def _connect(target: Target) -> Iterator[socket.socket]:
    address, port, token = target
    with socket.create_connection((address, port), PATIENCE) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(token.encode())
        yield connection


def _number(connection: socket.socket) -> float:
    return float(_NUMBER.unpack(_receive(connection, _NUMBER.size))[0])


def _receive(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data))):
            raise ConnectionError("the connection was closed")
        data += part
    return data
