"""Finds and shuts down sockets that torch has opened. Nothing else ends a request that waits on one of them."""

import socket
from collections.abc import Container, Iterator
from contextlib import suppress

from lightning_gossip.host import systems

_PROBE = 2.0
"""Seconds for which :func:`probe` waits for an answer."""


def connected_to(port: int, addresses: Container[str] | None = None) -> Iterator[socket.socket]:
    """Yield a temporary copy of each socket of this process whose peer has that port, and one of ``addresses``."""
    for descriptor in systems.socket_descriptors():
        with suppress(OSError), _copy_of(descriptor) as copy:
            peer = copy.getpeername()
            if peer[1:2] == (port,) and (addresses is None or peer[0].removeprefix("::ffff:") in addresses):
                yield copy


def shut_down(connection: socket.socket) -> None:
    """End all waits on ``connection``, unless it is broken already."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def probe(host: str, port: int) -> bool | None:
    """Return whether a process listens at that address; None if the host does not answer."""
    try:
        socket.create_connection((host, port), _PROBE).close()
    except OSError as error:
        return False if isinstance(error, ConnectionRefusedError) else None
    return True


def _copy_of(descriptor: int) -> socket.socket:
    """Like ``socket.fromfd``, which leaves its copy open if that is no socket: a pipe would then never end."""
    copy = socket.dup(descriptor)
    try:
        # With a default timeout, the constructor would make torch's socket non-blocking, unless the type says it is.
        kind = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
        return socket.socket(socket.AF_INET6, kind, fileno=copy)  # the family only has to leave room for the address
    except OSError:
        socket.close(copy)
        raise
