"""A rank's side of ``lightning-gossip run``: it listens at its machine's address, and tells its launcher."""

from __future__ import annotations

import os
import socket

ADDRESS = "LIGHTNING_GOSSIP_ADDRESS"
"""Environment variable with this machine's address in the run. Only the launcher sets it."""

PORTS, ELASTIC = b"p", b"e"


def own_address() -> str:
    """Return this machine's address in the run, which is one of loopback; empty without such a launcher."""
    return os.environ.get(ADDRESS, "")


def launcher_at(address: str) -> str:
    """Return the name of the Unix socket of the launcher with that address. It is no file, so none can be left."""
    return f"\0lightning-gossip/{address}/"


def announce(elastic: bool = False) -> None:
    """Wait until other machines reach all ports at :func:`own_address`; call it before they learn of a new one.

    It does nothing without a launcher. The launcher limits the wait.

    Args:
        elastic: whether to tell it too that the run continues without lost ranks.
    """
    if own_address():
        with socket.socket(socket.AF_UNIX) as launcher:
            launcher.connect(launcher_at(own_address()))
            launcher.sendall(ELASTIC if elastic else PORTS)
            launcher.recv(1)
