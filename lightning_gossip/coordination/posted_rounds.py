"""How a rank that waits at a barrier learns of the rounds that the other ranks still post.

Ranks write the step of each round to one key, without waiting for the store. A slow rank may overwrite a later step
with an earlier one, so a rank that waits long for a round writes its step again.
"""

from collections.abc import Callable

from torch.distributed import Store

from lightning_gossip.coordination.store.server import value_of

_POSTED = "rounds/posted"

_LOOKS = 4
"""A waiting rank reads the key once in this many polls, until it finds a round. Most barriers end sooner."""


class PostedRounds:
    """One rank's announcements of rounds, and its view of those of the others; for the training thread.

    Args:
        store: the run's store.
        next_barrier: returns the number of the first barrier that this rank has not passed.

    Attributes:
        follow: takes part in rounds, given the steps of the first and the last one since the previous barrier, and a
            checksum of their content; None if this rank cannot.
    """

    def __init__(self, store: Store, next_barrier: Callable[[], int]) -> None:
        self._store = store
        self._next_barrier = next_barrier
        self.follow: Callable[[int, int, int], None] | None = None
        self._announced = ""
        self._first = 0
        self._looks = 0
        self._has_found = False
        self._last = 0, 0  # the next barrier and the step of this rank's last round

    def note(self, step: int) -> None:
        """Note that this rank posts a round at ``step``, of gossip or among all ranks."""
        self._last = self._next_barrier(), step

    @property
    def last_step(self) -> int:
        """The step of the last round that this rank has posted since the previous barrier; 0 for none.

        The step counter cannot tell: a rank may wait within a step, before it posts the round of that step.
        """
        barrier, step = self._last
        return step if barrier == self._next_barrier() else 0

    def announce(self, step: int, content: int) -> None:
        """Publish that this rank posts a round among all ranks at ``step``."""
        self.note(step)
        self._first = min(self._first, step) if self._announced else step
        self._announced = f"{self._next_barrier()}:{self._first}:{step}:{content}"
        self._has_found = False
        self.repeat()

    def repeat(self) -> None:
        """Publish the last round again, unless this rank has reached a barrier since."""
        if self._announced:
            self._store.set(_POSTED, self._announced)

    def begin_wait(self) -> None:
        """Note that this rank has reached a barrier."""
        self._announced, self._looks = "", 0

    def poll(self) -> None:
        """Take part in the rounds of the ranks that have not reached the barrier."""
        self._looks += 1
        if self.follow is None or (self._looks % _LOOKS and not self._has_found):
            return
        barrier, first, last, content = map(int, (value_of(self._store, _POSTED) or b"0:0:0:0").split(b":"))
        if barrier == self._next_barrier():
            self.follow(first, last, content)

    def note_found(self) -> None:
        """Read the key in every poll from now on, because further rounds are likely."""
        self._has_found = True

    def refuse(self, step: int) -> None:
        """Make all ranks drop the rounds after ``step``, until the next barrier."""
        self.follow = None
        self._store.set(self._refusal, str(step))

    def is_refused(self, step: int) -> bool:
        """Return whether a waiting rank cannot take part in the round of ``step``."""
        last = value_of(self._store, self._refusal)
        return last is not None and int(last) < step

    @property
    def _refusal(self) -> str:
        return f"rounds/refused/{self._next_barrier()}"
