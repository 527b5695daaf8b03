"""Protocol of asynchronous gossip: how two ranks agree on an exchange although neither waits for the other in training.

A rank sends *requests* to another rank on its own link, on which the other rank only answers. There are therefore two
links between two ranks that send requests to each other. This module contains the protocol for one rank as plain data
and transitions, without threads or links.

**Messages** on the link of the rank that sends the request, the *leader* of the exchange:

============  =================  =====================================================================================
message       sender             meaning
============  =================  =====================================================================================
HELLO         leader             none; it opens the link before it is needed
REQUEST       leader             my snapshot is taken, exchange it with me
ANSWER        other rank         accepted: my snapshot is taken too. If the other rank had sent a request to the
                                 leader at the same time, the message contains the number of that request, which
                                 is cancelled
BUSY          other rank         I am in another exchange, or at a barrier. The leader may send a request to
                                 another rank
SIMULTANEOUS  other rank, if it  I have sent you a request too, and the one of the lower rank counts. The message
              is the lower one   contains the number of that request. If the leader had answered BUSY to it before
                                 it sent its own, SIMULTANEOUS means BUSY
GO            leader             start the transfer: both payloads follow, one in each direction
CANCELLED     leader             you did not answer for long, and I have tried other ranks. Nothing was agreed
PAYLOAD       both               the snapshot
RECEIVED      both               acknowledgement: I have received your snapshot completely. A rank that has the
                                 other's snapshot and receives this message applies the exchange
============  =================  =====================================================================================

**States of a rank** in elastic gossip, in which a snapshot is used for one exchange, and the answer to a request of j:

==============  ====================================  ==================================================================
state           entered                               answer to a request of j
==============  ====================================  ==================================================================
IDLE            at the beginning; after applying      state becomes ANSWERING j; at a barrier: BUSY
REQUESTING k    in its own round, if it was IDLE      j = k: SIMULTANEOUS, or if k is lower, ANSWER, and state becomes
                                                      ANSWERED k. j ≠ k: if j is lower, the request waits until k has
                                                      answered; otherwise BUSY
EXPECTING k     k sent SIMULTANEOUS                   j = k: ANSWER, and state becomes ANSWERED k; otherwise BUSY
ANSWERING k     k sent a request, and the snapshot    BUSY
                is being taken
ANSWERED k      it sent ANSWER                        BUSY
TRADING k       it sent or received GO                BUSY
HOLDING k       k's snapshot arrived completely, and  BUSY
                it sent RECEIVED
AGREED k        k sent RECEIVED                       BUSY, until it has applied the exchange at the end of its step
==============  ====================================  ==================================================================

If k answers BUSY, the first of the waiting ranks gets an exchange with this rank. If k accepts, all waiting ranks get
BUSY. If k does not answer for long, because it is stopped or has not started yet, this rank *withdraws* its request, as
if k had answered BUSY, and replies CANCELLED to a late answer. A waiting rank is always lower than the rank for which
it waits, so ranks cannot wait in a circle. They wait in helper threads, so training never waits for any of this.

**Lost partners**: the reaction of a rank depends on its state:

==========================  ===========================================================================================
state                       reaction
==========================  ===========================================================================================
REQUESTING, EXPECTING,      it becomes IDLE, or accepts a waiting request. Nothing was agreed, and nothing is applied
ANSWERING, ANSWERED,
TRADING
HOLDING                     partner lost for good: it applies the exchange, because it has both snapshots and no other
                            rank can disagree. Link broken between two running ranks: it becomes IDLE, as the partner
                            most likely does
AGREED                      it applies the exchange
==========================  ===========================================================================================

Therefore either both ranks apply the same pair of snapshots, or neither does. There is one exception: the link between
two running ranks breaks after one of them has got RECEIVED and before the other has. Both then also close the other
link. The mean of the replicas changes once in this case.

*Pull* and *push* need no agreement, because these rules do not preserve the mean: any number of ranks may send
requests. The leader behaves as above. The other rank accepts in every state, except at a barrier (BUSY), and only one
snapshot is sent. Under pull it is the other rank's, whose parameters do not change. Under push it is the leader's,
which the other rank mixes in at the end of its step.
"""

from dataclasses import dataclass, replace
from enum import Enum, IntEnum
from typing import NamedTuple


class Message(IntEnum):
    """Messages on a link; the value is the kind in the message header."""

    REQUEST = 32
    ANSWER = 33
    BUSY = 34
    SIMULTANEOUS = 35
    PAYLOAD = 36
    RECEIVED = 37
    GO = 38
    CANCELLED = 39
    HELLO = 40


class Phase(Enum):
    """States of a rank; see the table above."""

    IDLE = "idle"
    REQUESTING = "requesting"
    EXPECTING = "expecting"
    ANSWERING = "answering"
    ANSWERED = "answered"
    TRADING = "trading"
    HOLDING = "holding"
    AGREED = "agreed"


class Outgoing(NamedTuple):
    """A ``message`` to rank ``to`` on the link of ``leader``.

    ``number`` is the number of the request, or of this rank's own request that was sent at the same time.
    """

    to: int
    message: Message
    leader: int
    number: int = 0


class Step(NamedTuple):
    """Result of a transition: the new state and the messages to send."""

    side: Side
    outgoing: tuple[Outgoing, ...] = ()


@dataclass(frozen=True)
class Side:
    """Protocol state of one rank.

    Messages that belong to an earlier exchange change nothing, because a link may deliver them late.

    Attributes:
        rank: this rank.
        phase: current state.
        partner: the other rank of the exchange; -1 when idle.
        leads: whether this rank sent the request for the exchange.
        waiting: ranks whose requests are answered after ``partner`` has answered.
        away: whether this rank is at a barrier, and takes part in no new exchange.
        requests: number of requests sent so far. It distinguishes late answers to earlier requests from answers to the
            current one.
        last_requests: by rank, the number of its last request that was received or is cancelled, because requests may
            arrive late.
    """

    rank: int
    phase: Phase = Phase.IDLE
    partner: int = -1
    leads: bool = False
    waiting: tuple[int, ...] = ()
    away: bool = False
    requests: int = 0
    last_requests: tuple[tuple[int, int], ...] = ()

    # -- queries ------------------------------------------------------------------------------------------------

    @property
    def is_free(self) -> bool:
        """Whether this rank may send a request."""
        return self.phase is Phase.IDLE and not self.away

    @property
    def is_settled(self) -> bool:
        """Whether no exchange is being negotiated or transferred: this rank is idle, or only has to apply one."""
        return self.phase in (Phase.IDLE, Phase.AGREED)

    def is_with(self, partner: int, leads: bool) -> bool:
        """Whether this rank is in an exchange with ``partner``, on its own link (``leads``) or on the partner's."""
        over_own = self.leads or self.phase is Phase.REQUESTING
        return self.partner == partner and self.phase is not Phase.IDLE and over_own == leads

    # -- actions of this rank -----------------------------------------------------------------------------------

    def request(self, partner: int) -> Step:
        """Send a request to ``partner``; the snapshot is taken.

        Raises:
            ValueError: if this rank is not free.
        """
        if not self.is_free:
            raise ValueError(f"rank {self.rank} cannot send a request to rank {partner} in this state: {self}")
        side = replace(self, phase=Phase.REQUESTING, partner=partner, leads=True, requests=self.requests + 1)
        return Step(side, (Outgoing(partner, Message.REQUEST, self.rank, side.requests),))

    def accept(self) -> Step:
        """Accept the request for which the snapshot is now taken."""
        return self._answer(self.partner) if self.phase is Phase.ANSWERING else Step(self)

    def withdraw(self) -> Step:
        """Stop waiting for the answer to a request."""
        return self._turn_to_waiting() if self.phase in (Phase.REQUESTING, Phase.EXPECTING) else Step(self)

    def decline(self) -> Step:
        """Reject the request for which a snapshot was to be taken, because this rank is at a barrier."""
        if self.phase is not Phase.ANSWERING:
            return Step(self)
        return Step(self._idle(), (Outgoing(self.partner, Message.BUSY, self.partner),))

    def applied(self) -> Side:
        """Become idle after the agreed exchange was applied."""
        return self._idle() if self.phase is Phase.AGREED else self

    def leave(self) -> Step:
        """Start no new exchange from now on, because a barrier follows."""
        side = replace(self, away=True, waiting=())
        return Step(side, tuple(Outgoing(rank, Message.BUSY, rank) for rank in self.waiting))

    def resume(self) -> Side:
        """Take part in exchanges again."""
        return replace(self, away=False)

    # -- received messages ----------------------------------------------------------------------------------------

    def receive_request(self, requester: int, number: int) -> Step:
        """Handle the request of ``requester`` with this number."""
        if number <= self._last_request_of(requester):
            return Step(self, (Outgoing(requester, Message.SIMULTANEOUS, requester),))
        return self._after_request(requester, number)._reply(requester)

    def _reply(self, requester: int) -> Step:
        if self.phase is Phase.EXPECTING and requester == self.partner:
            return self._answer(requester)
        if self.phase is Phase.REQUESTING:
            if requester == self.partner:
                if requester < self.rank:
                    return self._answer(requester, cancelled=self.requests)
                return Step(self, (Outgoing(requester, Message.SIMULTANEOUS, requester, self.requests),))
            if requester < self.rank and not self.away:
                return Step(replace(self, waiting=(*self.waiting, requester)))
        if self.is_free:
            return Step(replace(self, phase=Phase.ANSWERING, partner=requester, leads=False))
        return Step(self, (Outgoing(requester, Message.BUSY, requester),))

    def receive_answer(self, message: Message, sender: int, request: int, number: int = 0) -> Step:
        """Handle the answer of ``sender`` to this rank's request ``request``: ANSWER, BUSY or SIMULTANEOUS.

        ``number`` is the number of the sender's own simultaneous request; 0 for none.
        """
        if message is Message.ANSWER:
            side = self._after_request(sender, number)
            if self._is_requesting(sender, request):
                return side._lead(sender)
            return Step(side, (Outgoing(sender, Message.CANCELLED, self.rank),))
        if not self._is_requesting(sender, request):
            return Step(self)
        if message is Message.BUSY or number <= self._last_request_of(sender):
            return self._turn_to_waiting()
        expecting = replace(self, phase=Phase.EXPECTING, leads=False, waiting=())
        return Step(expecting, self._busy_to_waiting())

    def receive(self, message: Message, sender: int, leader: int) -> Step:
        """Handle another message of ``sender``, on the link of ``leader``, which is one of the two ranks."""
        leads = leader == self.rank
        if self.is_with(sender, leads):
            if message is Message.GO and self.phase is Phase.ANSWERED:
                return Step(replace(self, phase=Phase.TRADING), (Outgoing(sender, Message.PAYLOAD, leader),))
            if message is Message.CANCELLED and self.phase is Phase.ANSWERED:
                return Step(self._idle())
            if message is Message.PAYLOAD and self.phase is Phase.TRADING:
                return Step(replace(self, phase=Phase.HOLDING), (Outgoing(sender, Message.RECEIVED, leader),))
            if message is Message.RECEIVED and self.phase is Phase.HOLDING:
                return Step(replace(self, phase=Phase.AGREED))
        return Step(self)

    def lose(self, rank: int) -> Step:
        """Handle the permanent loss of ``rank``."""
        holds = self.partner == rank and self.phase is Phase.HOLDING
        return (replace(self, phase=Phase.AGREED) if holds else self).part(rank)

    def part(self, rank: int) -> Step:
        """Handle the loss of both links to ``rank``, while both ranks are running."""
        side = replace(self, waiting=tuple(k for k in self.waiting if k != rank))
        if self.partner != rank or self.phase is Phase.AGREED:
            return Step(side)
        return side._turn_to_waiting()

    # -- helpers ----------------------------------------------------------------------------------------------------

    def _is_requesting(self, partner: int, request: int) -> bool:
        return self.phase is Phase.REQUESTING and (self.partner, self.requests) == (partner, request)

    def _answer(self, requester: int, cancelled: int = 0) -> Step:
        others = replace(self, waiting=tuple(k for k in self.waiting if k != requester))
        side = replace(self, phase=Phase.ANSWERED, partner=requester, leads=False, waiting=())
        return Step(side, (Outgoing(requester, Message.ANSWER, requester, cancelled), *others._busy_to_waiting()))

    def _lead(self, partner: int) -> Step:
        side = replace(self, phase=Phase.TRADING, waiting=())
        outgoing = Outgoing(partner, Message.GO, self.rank), Outgoing(partner, Message.PAYLOAD, self.rank)
        return Step(side, (*outgoing, *self._busy_to_waiting()))

    def _last_request_of(self, rank: int) -> int:
        return dict(self.last_requests).get(rank, 0)

    def _after_request(self, rank: int, number: int) -> Side:
        known = {**dict(self.last_requests), rank: max(number, self._last_request_of(rank))}
        return replace(self, last_requests=tuple(sorted(known.items())))

    def _turn_to_waiting(self) -> Step:
        """Accept the first waiting request, if there is one; the snapshot is already taken."""
        if self.waiting:
            return self._answer(self.waiting[0])
        return Step(self._idle())

    def _busy_to_waiting(self) -> tuple[Outgoing, ...]:
        return tuple(Outgoing(rank, Message.BUSY, rank) for rank in self.waiting)

    def _idle(self) -> Side:
        return replace(self, phase=Phase.IDLE, partner=-1, leads=False, waiting=())
