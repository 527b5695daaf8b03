"""Lock for a replica's parameters, so that other threads may copy them while they do not change.

The parameters do not change from the end of a step, after mixing, to the optimizer's update in the next one: while data
is loaded, and during the forward and backward pass. The update waits only for a copy that is in progress.

===========  ==========================================  ==============================================================
state        entered                                     a thread that wants to copy
===========  ==========================================  ==============================================================
open         at the start, and at the end of each step   copies
shut         at the optimizer's update                   waits until the lock is open
away         at a barrier                                gets False, and does not copy
===========  ==========================================  ==============================================================
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager


class SnapshotLock:
    """Lock for one replica. The training thread opens and shuts it, and other threads copy while it is open."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._open = False
        self._away = True
        self._copying = 0

    def open(self) -> None:
        """Allow copies: the parameters do not change until :meth:`shut`."""
        with self._changed:
            self._open, self._away = True, False
            self._changed.notify_all()

    def shut(self) -> float:
        """Prevent new copies, wait for copies in progress, and return the waiting time in seconds."""
        start = time.perf_counter()
        with self._changed:
            self._open = False
            if not self._copying:
                return 0.0
            self._changed.wait_for(lambda: not self._copying)
        return time.perf_counter() - start

    def leave(self) -> None:
        """Reject copies until :meth:`open` instead of letting them wait; wait for copies in progress."""
        with self._changed:
            self._open, self._away = False, True
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._copying)

    @contextmanager
    def copying(self) -> Iterator[bool]:
        """Wait until the lock is open, and keep it open within the block; the value is False at a barrier."""
        with self._changed:
            self._changed.wait_for(lambda: self._open or self._away)
            may = self._open
            self._copying += may
        try:
            yield may
        finally:
            if may:
                with self._changed:
                    self._copying -= 1
                    self._changed.notify_all()
