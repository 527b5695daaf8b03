"""The links of one rank to its partners in synchronous gossip, LocalSGD and DiLoCo."""

from collections import Counter
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from torch.distributed import PrefixStore, Store

from lightning_gossip.coordination.link_monitor import LinkMonitor
from lightning_gossip.host.helper_thread import ThreadOwner, end_threads
from lightning_gossip.transport.link import Link, link_device


class Links:
    """The links of one process, created at their first use, with one connection to the run's store.

    Args:
        store: the run's store, on a connection that no other call blocks.
        own: name of this process in its links.
        timeout: the time limit of every wait.
        threads: owns the links' threads.
        monitor: see :class:`Link`.

    Attributes:
        generation: its name; empty before the first :meth:`reset`.
        rewound: how often the step of the exchange was set, which headers contain.
    """

    def __init__(
        self,
        store: Store,
        own: str,
        timeout: timedelta,
        threads: ThreadOwner | None = None,
        monitor: LinkMonitor | None = None,
    ) -> None:
        self.generation = ""
        self.rewound = 0
        self._run_store = self._store = store
        self._own = own
        self._timeout = timeout
        self._threads = threads
        self._monitor = monitor
        self._device: Any = None
        self._links: dict[str, Link] = {}
        self._parted: Counter[str] = Counter()  # number of links to each peer that were closed since the last reset

    def reset(self, generation: int | str, seconds: float = 5.0) -> None:
        """Close every link. New links connect only to links of the same generation in the other processes.

        Args:
            generation: its name, used once.
            seconds: how long to wait for the links' threads, see :meth:`Link.close`.
        """
        end_threads([link.thread for link in self._links.values() if not link.has_ended], seconds)
        self._links.clear()
        self._parted.clear()
        self.generation = str(generation)
        self._store = PrefixStore(f"generation/{generation}", self._run_store)

    def position(self) -> dict[str, Any]:
        """Return what a joining rank needs to connect (:meth:`rewind`), with no transfer in progress."""
        return {"generation": self.generation, "rewound": self.rewound}

    def rewind(self, position: Mapping[str, Any] | None = None) -> None:
        """Note that the exchange's step was set, perhaps back. All ranks call this, with no transfer in progress.

        A joining rank calls it before its first transfer, with the :meth:`position` of its donor.
        """
        self.rewound = self.rewound + 1 if position is None else position["rewound"]
        if position is not None and position["generation"]:
            self.reset(position["generation"])

    def to(self, peer: str) -> Link:
        """Return the link to ``peer``."""
        if peer not in self._links:
            self._device = self._device or link_device()
            store = PrefixStore(str(self._parted[peer]), self._store)
            self._links[peer] = Link(
                store, self._device, self._own, peer, self._timeout, self._threads, self._monitor, is_synchronous=True
            )
        return self._links[peer]

    def part(self, peer: str) -> None:
        """Close the link to ``peer``, if there is one. Both ends must do this to connect again before :meth:`reset`."""
        if link := self._links.pop(peer, None):
            self._parted[peer] += 1
            link.close(seconds=0.1)

    def retire(self, peer: str) -> None:
        """Do what :meth:`part` does, with :meth:`Link.retire`."""
        if link := self._links.pop(peer, None):
            self._parted[peer] += 1
            link.retire()

    def close(self) -> None:
        """Close every link, without waiting for its thread."""
        for link in list(self._links.values()):  # a copy: a helper thread may still create a link
            link.abort()
        self._links.clear()
        self._device = None
