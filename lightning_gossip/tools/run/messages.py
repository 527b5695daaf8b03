"""What the relay and the launchers report to each other, and to the user."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

PATIENCE = 5
"""Seconds that ranks get to notice a failure by themselves before a launcher acts. They know the cause better."""

PATIENCE_AFTER_SIGNAL = 30
"""The same after a signal to a launcher whose ranks train. All ranks then go on to a common step, and save there."""


class RankStatus(NamedTuple):
    """How far a rank has come. Its launcher sends this to the relay after each change.

    Attributes:
        rank: the global rank.
        stage: the last :class:`~lightning_gossip.host.forwarding.Stage` that it has reached; 0 for none.
        min_ranks: the number of ranks with which it can pass that stage; None if it needs all.
        is_training: whether it runs one of this package's algorithms, or was killed while it did.
        exit_code: None while it runs.
    """

    rank: int
    stage: int = 0
    min_ranks: int | None = None
    is_training: bool = False
    exit_code: int | None = None


class State(NamedTuple):
    """The state of the run, as the relay sends it to one node.

    Attributes:
        network: the first three numbers of the run's loopback addresses.
        node: the number of the receiving node.
        silence: seconds without a message after which the connection counts as lost; None on node 0.
        sent: the relay's clock, which the launcher returns to acknowledge this state.
        ports: pairs of a node and the ports that its ranks listen on; only those that have changed.
        sizes: the number of ranks on each node; empty until enough nodes have joined.
        store_port: the port of the run's store on node 0.
        stage: the last start-up stage that ranks may pass.
        absent: the ranks without which the run has started.
        notice: says which nodes the start is waiting for; else empty.
        is_training: whether any rank is training.
        tolerates_failures: whether the run currently continues without a failed node.
        restart_count, max_restarts: how often all ranks have been restarted, and ``--max-restarts``.
        restarts_all: whether all nodes start again after a failure.
        cause: why the run has ended early; else empty.
        patience: seconds from then until the launchers act.
        listeners: pairs of a node and its launcher's name and addresses for ``--direct``; likewise only changes.
        departures: pairs of a node and how many launchers have left its place; likewise only changes.
    """

    network: str = ""
    node: int = 0
    silence: float | None = None
    sent: float = 0
    ports: Sequence[tuple[int, list[int]]] = ()
    sizes: Sequence[int] = ()
    store_port: int = 0
    stage: int = 0
    absent: Sequence[int] = ()
    notice: str = ""
    is_training: bool = False
    tolerates_failures: bool = True
    restart_count: int = 0
    max_restarts: int = 0
    restarts_all: bool = False
    cause: str = ""
    patience: float = PATIENCE
    listeners: Sequence[tuple[int, list[Any]]] = ()
    departures: Sequence[tuple[int, int]] = ()

    @property
    def address(self) -> str:
        """The loopback address of the receiving node."""
        return f"{self.network}.{self.node}"


def ranks_of(node: int, sizes: Sequence[int]) -> range:
    """Return the global ranks on ``node``, given the number of ranks on each node."""
    return range(sum(sizes[:node]), sum(sizes[: node + 1]))


def node_of(rank: int, sizes: Sequence[int]) -> int | None:
    """Return the node of a global rank; None if the run has no such rank."""
    return next((node for node in range(len(sizes)) if rank in ranks_of(node, sizes)), None)


def tell(text: str) -> None:
    """Print a line for the user."""
    with suppress(OSError):  # such as a full disk
        print(f"lightning-gossip run: {text}", file=sys.stderr, flush=True)
