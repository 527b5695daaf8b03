"""How ranks that take the same steps find a common one for the request of one of them.

No message is sent in a step. A rank may make a request at any time, also from a signal handler. The helper threads of
all ranks read it, and each promises that its rank stops at the end of its next step at the latest, until the common
step is known: the largest of the promised steps. So no rank waits for a slow one before its promised step, and no rank
has passed the common step.
"""

import threading
from collections.abc import Callable, Sequence

from torch.distributed import Store

from lightning_gossip.coordination.barrier import decide
from lightning_gossip.coordination.store.batched import AwaitedKeys
from lightning_gossip.coordination.store.server import set_once, value_of


class StepRequests:
    """One rank's view of a series of requests; one is active at a time.

    Args:
        prefix: of their keys in the store.
        members: returns the ranks that take part.
        clock: returns the current step of this rank; kept as an attribute, for a loop that counts in its own way.
        name: returns the name of a rank's process in the store.

    Attributes:
        synchronous: whether all ranks count the same steps and stop at the same one. If not, every rank stops at the
            end of the step after its current one.
        is_active: if this is False after the clock has moved on, nothing is :meth:`due`. Reading it needs no lock.
        number: the number of requests that were completed.
    """

    def __init__(
        self,
        prefix: str,
        rank: int,
        members: Callable[[], Sequence[int]],
        clock: Callable[[], int],
        name: Callable[[int], str],
    ) -> None:
        self.synchronous = True
        self.is_active = False
        self._prefix = prefix
        self._rank = rank
        self._name = name
        self._members = members
        self.clock = clock
        self._lock = threading.Lock()  # this rank must not continue between reading its step and promising the next
        self.number = 0
        self._noted: str | None = None
        self._requested: str | None = None
        self._called: str | None = None
        self._promised = 0
        self._promises = AwaitedKeys()
        self._agreed: int | None = None

    def note(self, what: str) -> None:
        """Request ``what``, unless another one is active. Signal handlers may call this: it takes no lock."""
        self._noted = what

    def request(self, what: str) -> None:
        """Request ``what`` with low priority: any other request may replace it."""
        self._requested = what

    def begin_at(self, number: int) -> None:
        """Take part from the request after the first ``number`` ones."""
        with self._lock:
            self.number = number

    @property
    def called(self) -> str | None:
        """The active request, as far as this rank knows."""
        with self._lock:  # the helper thread may have read the clock for its promise, and not yet have set this
            return self._called

    def due(self, step: int, wait: Callable[[Callable[[], int | None]], int]) -> str | None:
        """Return the request that falls on the end of ``step`` on all ranks; None if there is none.

        Args:
            step: that this rank has ended.
            wait: calls its argument until that returns a number, and returns this number.
        """
        with self._lock:
            called, promised = self._called, self._promised
        if called is None or step < promised:
            return None
        return called if step >= wait(lambda: self._agreed) else None

    def finish(self, what: str) -> None:
        """Complete the request ``what``. Other ranks may have requested it before this one has read that."""
        with self._lock:
            if self._noted == what:
                self._noted = None
            self._requested = None
            self._called = self._agreed = None
            self.is_active = False
            self.number += 1

    def poll(self, store: Store) -> None:
        """Read and answer requests in the store; called by the helper thread, with its own connection."""
        number = self.number
        key = f"{self._prefix}/{number}"
        if self._called is None:
            self._hear(store, number, key)
        if self._called is not None and self._agreed is None:
            agreed = self._settle(store, key)
            if agreed is not None:
                with self._lock:
                    if number == self.number:
                        self._agreed = agreed

    def _hear(self, store: Store, number: int, key: str) -> None:
        own = self._noted or self._requested
        if (called := value_of(store, key) if own is None else set_once(store, key, own)) is None:
            return
        with self._lock:
            if number != self.number:
                return
            self.is_active = True  # before the clock is read
            self._promised = self.clock() + 1
            self._promises = AwaitedKeys()
            self._called = called.decode()
            if not self.synchronous:
                self._agreed = self._promised
        # also if not `synchronous`: another rank may have begun an epoch in which it is
        store.set(f"{key}/at/{self._name(self._rank)}", str(self._promised))

    def _settle(self, store: Store, key: str) -> int | None:
        """Return the common step, once it is known. The first rank that finds all members' promises computes it."""
        keys = [f"{key}/at/{self._name(rank)}" for rank in self._members()]

        def propose() -> int | None:
            return max(map(int, store.multi_get(keys))) if self._promises.exist(store, keys) else None

        step = decide(store, f"{key}/step", propose)
        return None if step is None else int(step)
