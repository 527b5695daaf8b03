"""How a rank that has waited for a long time finds out which ranks make no progress.

The waiting rank increments a counter in the store. Stalled ranks read that counter, and append a line for each new
value. Ranks that train make no requests.
"""

import logging
from typing import Any

from torch.distributed import Store

from lightning_gossip.coordination.store.server import value_of

log = logging.getLogger(__name__)

_QUESTIONS = "stalls"


class Stalls:
    """One rank's questions and answers. The watchdog (:mod:`.watchdog`) sets the state, and the poller publishes it.

    Attributes:
        stall: where and since when this rank makes no progress; empty if it trains or waits for other ranks.
        waited: the seconds that this rank has waited for other ranks. Each new value other than 0 asks them again.
        is_awaited: whether another rank has asked during the current stall.
    """

    def __init__(self, rank: int) -> None:
        self.stall = ""
        self.waited = 0.0
        self.is_awaited = False
        self._rank = rank
        self._answered: int | None = None  # the number of the last question; None outside a stall
        self._asked_after = 0.0
        self._key = ""
        self._logged = 0

    def poll(self, store: Store) -> None:
        """Answer new questions, and log new answers."""
        self._answer(store)
        if self._key:
            answers = (value_of(store, self._key) or b"").decode().splitlines()
            for answer in answers[self._logged :]:
                log.warning("rank %d has waited for %g s: %s", self._rank, self._asked_after, answer)
            self._logged = len(answers)
        if (waited := self.waited) != self._asked_after:
            if self._key:
                store.delete_key(self._key)
            self._key = f"{_QUESTIONS}/{store.add(_QUESTIONS, 1)}" if waited else ""
            self._asked_after, self._logged = waited, 0

    def _answer(self, store: Any) -> None:  # torch's types lack `Store.append`
        if not (stall := self.stall):
            self._answered, self.is_awaited = None, False
            return
        last = store.add(_QUESTIONS, 0)
        if self._answered is not None:
            for question in range(self._answered + 1, last + 1):
                store.append(f"{_QUESTIONS}/{question}", f"rank {self._rank} {stall}\n")
                self.is_awaited = True
        self._answered = last
