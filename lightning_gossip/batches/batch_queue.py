"""The queue of an epoch's batches, for ``load_balancing=True``: each rank claims the next batch when it needs one.

The batches of an epoch are numbered, in the same order on all ranks. The *queue* lists those that are still to be
trained; a *ticket* is a position in it. The first tickets are fixed: members have them in turn, as many as a loader
fetches before its first step, so a rank that starts late still gets its shard. Ranks get
all further ones from a counter in the run's store, by atomic adds. This file describes this as plain data and
transitions. :mod:`.queue_client` connects it with the store and a helper thread.

**States of a batch:**

=========  =============================================  ==========================================================
state      begins                                         known to
=========  =============================================  ==========================================================
queued     at the start                                   all ranks: the counter has not reached it
claimed    when its ticket is fixed or was counted        the rank that claimed it
issued     when the rank's loader was told to load it     that rank, for which it remains claimed until it is trained
trained    when the rank has ended the batch's step       that rank
lost       when the rank is lost before it has trained    no rank; the batch is missing in this epoch
left       when a checkpoint is saved before its step     all ranks, after a resume: the next queue begins with it
=========  =============================================  ==========================================================

**Events**, and what a rank does:

================================  =====================================================================================
event                             what the rank does
================================  =====================================================================================
an epoch begins                   writes the queue to the store, unless another rank has; reads the queue that is there,
                                  and takes its fixed tickets
its loader requests a batch       issues the next claimed one, once it knows whether there is another after it. So the
                                  last batch of an epoch is known as such before its step
it has too few claimed batches    adds to the counter in a helper thread. It claims up to two batches ahead, near the
                                  end of the queue one, and in addition what it trains in two round trips
the counter is past the queue     gets no further batch after its claimed ones
a loader is iterated again in     issues its claimed batches again, and continues: no batch is lost if a loader is
the same epoch                    iterated twice, as Lightning does
it is lost                        its claimed batches are lost with it; the counter continues for the others
a process joins within an epoch   reads the queue from the store, and gets tickets from the counter only: the fixed
                                  tickets belong to the earlier process of its rank
a checkpoint is saved             all ranks wait for each other; the claimed batches and the counter define the next
                                  queue, for any number of ranks that resume
================================  =====================================================================================
"""

import json
from collections import deque
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import TypedDict

AHEAD = 2
"""Number of batches that a rank claims beyond the issued ones, if a request takes much less than a step."""

TAIL = 3
"""Number of tickets that a rank can still expect, at its speed, when it begins to claim only one batch ahead."""


class QueuePosition(TypedDict):
    """What a checkpoint stores of the queue of its ``epoch``. The other keys are attributes of the next queue."""

    epoch: int
    shards: int
    first: int
    left: list[int]


@dataclass(frozen=True)
class BatchQueue:
    """The batches of an epoch that ranks can claim, and the first tickets of each member.

    Attributes:
        total: batches of the epoch.
        members: ranks that have the first tickets.
        first: batches below this number were claimed before a checkpoint, from which this run resumes.
        left: those of them that were not trained, ascending.
        mark: fingerprint of the batches, which must be equal on all ranks.
        fixed: number of fixed tickets of each member.
        shards: the batches are those that DDP forms on this many ranks, however many train them.
    """

    total: int
    members: tuple[int, ...]
    first: int = 0
    left: tuple[int, ...] = ()
    mark: int = 0
    fixed: int = 1
    shards: int = 1

    @property
    def size(self) -> int:
        """Number of tickets."""
        return len(self.left) + max(0, self.total - self.first)

    def number(self, draw: int) -> int | None:
        """Return the batch number for a ticket; None after the end of the queue."""
        if draw < len(self.left):
            return self.left[draw]
        return self.first + draw - len(self.left) if draw < self.size else None

    def begun(self, number: int | None) -> int:
        """Return how many batches all ranks had claimed when ``number`` was claimed; None: before the first."""
        before = self.total - self.size
        if number is None:
            return before
        draw = number - self.first + len(self.left) if number >= self.first else self.left.index(number)
        return before + draw + 1

    def draws_of(self, rank: int | None) -> range:
        """Return the fixed tickets of ``rank``; none if it gets tickets from the counter only."""
        ranks = len(self.members)
        return range(self.members.index(rank), self.fixed * ranks, ranks) if rank in self.members else range(0)

    def draw_at(self, count: int) -> int:
        """Return the ticket of the ``count``-th add to the counter, from 1."""
        return self.fixed * len(self.members) + count - 1

    def rest(self, epoch: int, count: int, held: Iterable[int]) -> QueuePosition:
        """Return the batches that remain.

        Args:
            epoch: the epoch of this queue.
            count: adds to the counter.
            held: batches of all ranks that were claimed and not trained.
        """
        drawn = min(self.size, self.draw_at(count) + 1)
        left = sorted({*held, *self.left[drawn:]})
        first = min(self.total, self.first + max(0, drawn - len(self.left)))
        return QueuePosition(epoch=epoch, shards=self.shards, first=first, left=left)

    def to_json(self) -> str:
        """Return the queue as text."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str | bytes) -> BatchQueue:
        """Return the queue from the text of :meth:`to_json`."""
        values = json.loads(text)
        return cls(**values | {"members": tuple(values["members"]), "left": tuple(values["left"])})


class ClaimedBatches:
    """The batches that one rank has claimed from a queue.

    Args:
        queue: the same on all ranks.
        rank: the rank of this process, for its fixed ticket; None if it joined later.

    Attributes:
        issued: numbers of the batches that the loader was told to load, in this order.
        asking: whether a request to the counter is in progress.
        in_flight: number of batches that this rank trains during two requests to the counter.
        exhausted: whether the queue has no further batch for this rank.
        evens_out: whether :meth:`even_out` was called.
    """

    def __init__(self, queue: BatchQueue, rank: int | None) -> None:
        self.queue = queue
        self.issued: list[int] = []
        self.asking = False
        self.exhausted = self.evens_out = False
        self.in_flight = 0
        self._held: deque[tuple[int, int]] = deque()  # ticket and number of the claimed batches that are not issued
        self._end = queue.size
        self._last = -1  # the last ticket of this rank
        self._stride = len(queue.members)  # number of tickets from one of this rank to its next one
        for draw in queue.draws_of(rank):
            self._claim_draw(draw)

    @property
    def wants(self) -> int:
        """Number of tickets to request from the counter now."""
        in_tail = self._end - 1 - self._last <= TAIL * self._stride
        missing = (1 if in_tail else AHEAD) + self.in_flight - len(self._held)
        return 0 if self.asking or self.exhausted else max(0, min(missing, 1 + self.in_flight))

    @property
    def upcoming(self) -> int | None:
        """Number of the batch that is issued next; None if none is claimed."""
        return self._held[0][1] if self._held else None

    @property
    def knows_next(self) -> bool:
        """Whether it is known if there is another batch."""
        return bool(self._held) or self.exhausted

    @property
    def ended(self) -> bool:
        """Whether the batch that was issued last is the last one."""
        return self.exhausted and not self._held

    def answer(self, count: int, added: int = 1) -> None:
        """Claim the batches for the counter's answer to a request for ``added`` tickets."""
        self.asking = False
        for earlier in reversed(range(added)):
            self._claim_draw(self.queue.draw_at(count - earlier))

    def issue(self) -> int | None:
        """Return the number of the next batch; None if there is none. Call it only if :attr:`knows_next`."""
        if not self._held:
            return None
        _, number = self._held.popleft()
        self.issued.append(number)
        return number

    def held(self, trained: int) -> list[int]:
        """Return the numbers of the claimed batches, without the first ``trained`` issued ones."""
        return [*self.issued[trained:], *(number for _, number in self._held)]

    def issue_again(self, trained: int) -> None:
        """Issue the batches again that are not trained yet, for a new iteration of the loader."""
        again = self.issued[trained:]
        self.issued = []
        self._held.extendleft((-1, number) for number in reversed(again))

    def even_out(self) -> None:
        """Shorten the queue so that every member gets the same number of batches, if all claim at the same speed."""
        self.evens_out = True
        self._end = len(self.queue.members) * (self.queue.size // len(self.queue.members))
        self._held = deque((draw, number) for draw, number in self._held if draw < self._end)
        self.exhausted = self.exhausted or self._last >= self._end - 1

    def _claim_draw(self, draw: int) -> None:
        self._stride = max(len(self.queue.members), draw - self._last)
        self._last = draw
        number = self.queue.number(draw)
        if number is None or draw >= self._end:
            self.exhausted = True
        else:
            self._held.append((draw, number))
