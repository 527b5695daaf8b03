"""The helper thread through which a rank reads the run's store while it trains, and removes keys from it."""

import threading
import time
from collections import deque
from collections.abc import Callable

from torch.distributed import Store

from lightning_gossip.coordination.stop import POLL
from lightning_gossip.host.helper_thread import HelperThread


class Poller:
    """Looks at the store a few times a second, until ``closing`` is set or a look raises.

    Args:
        store: the store, on a connection that no other call blocks.
        closing: ends the thread.
        look: called with ``store``. It must not wait for a device or another rank: it reads the stop message.
        on_error: called with the exception of a look.

    Attributes:
        obsolete: keys that the thread deletes; each would cost the run a round trip.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        closing: threading.Event,
        look: Callable[[Store], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self.obsolete: deque[str] = deque()
        self._store = store
        self._closing = closing
        self._look = look
        self._on_error = on_error
        self._hurry = threading.Event()
        self.thread = HelperThread(self._run, f"control-{rank}", self.ask_to_end)

    def hurry(self) -> None:
        """Make the thread look at once."""
        self._hurry.set()

    def ask_to_end(self) -> None:
        """Set ``closing``, and wake the thread."""
        self._closing.set()
        self.hurry()

    def _run(self) -> None:
        try:
            while not self._closing.is_set():
                self._look(self._store)
                self._hurry.wait(POLL)
                self._hurry.clear()
                deadline = time.monotonic() + POLL  # the next look must not be late
                while self.obsolete and time.monotonic() < deadline:
                    self._store.delete_key(self.obsolete[0])
                    self.obsolete.popleft()
        except Exception as error:  # noqa: BLE001 - it ends the rank, whose heartbeats would hide that it reads no more
            self._on_error(error)
