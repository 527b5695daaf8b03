"""Choose ports that no other process on the node is likely to use."""

import random
import socket

_BELOW = range(10_000, 32_000)
"""Ports below the range from which a system assigns ports itself: it may assign a port of that range at any time."""

_random = random.SystemRandom()  # tests seed the default generator


def free_port() -> int:
    """Return a port of this host that is likely to stay free until a newly started program listens on it."""
    while True:
        port = _random.choice(_BELOW)
        with socket.socket() as sock:
            try:
                sock.bind(("", port))
            except OSError:
                continue
            return port
