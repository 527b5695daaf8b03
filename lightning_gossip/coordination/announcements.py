"""A short list in the run's store, to which any rank may append, and which every rank's helper thread reads.

Reading it costs a training thread no request.
"""

import json
import time
from typing import Any

from torch.distributed import Store

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.scaling import poll_interval
from lightning_gossip.coordination.stop import POLL
from lightning_gossip.coordination.store.server import set_once, value_of

_PATIENCE = 20
"""Looks of the helper threads for which a rank waits until all have heard it. A rank may be lost, or not train yet."""


class Announcements:
    """One rank's copy of the list with the name ``topic``.

    Attributes:
        heard: the entries so far, in their order.
    """

    def __init__(self, coordinator: Coordinator, topic: str) -> None:
        self.heard: tuple[Any, ...] = ()
        self._coordinator = coordinator
        self._topic = topic
        coordinator.listeners.append(self._poll)

    def announce(self, entry: Any, waits: bool) -> None:
        """Append a JSON-serializable ``entry``; with ``waits``, return once the other ranks have heard it."""
        coordinator = self._coordinator
        text = json.dumps(entry)
        index = len(self.heard)
        # ranks that announce the same entry at once share its place
        while set_once(coordinator.store, self._key(index), text).decode() != text:
            index += 1
        if waits:
            deadline = time.monotonic() + _PATIENCE * max(POLL, poll_interval(coordinator.world_size))
            coordinator.poll(lambda: self._is_heard(index) or None, deadline)

    def _is_heard(self, index: int) -> bool:
        return self._coordinator.store.add(f"{self._key(index)}/heard", 0) >= len(self._coordinator.active)

    def _poll(self, store: Store) -> None:
        while text := value_of(store, self._key(len(self.heard))):
            key = self._key(len(self.heard))
            self.heard = (*self.heard, json.loads(text))
            store.add(f"{key}/heard", 1)

    def _key(self, index: int) -> str:
        return f"announcements/{self._topic}/{index}"
