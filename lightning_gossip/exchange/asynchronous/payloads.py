"""Transfer of payloads between two peers, with acknowledgement; :mod:`.agreement` defines the messages."""

import logging
import threading
from collections.abc import Callable

from torch import Tensor

from lightning_gossip.exchange.asynchronous.agreement import Message
from lightning_gossip.exchange.asynchronous.snapshots import Snapshot
from lightning_gossip.transport.header import Header, LinkError
from lightning_gossip.transport.link import Link

log = logging.getLogger(__name__)


class Payloads:
    """The payloads of ``rank``, for the threads of all its links.

    Attributes:
        bytes_sent: bytes of snapshots sent since the start.
        bytes_received: likewise received.
    """

    def __init__(self, rank: int) -> None:
        self.bytes_sent = 0
        self.bytes_received = 0
        self._counting = threading.Lock()
        self._rank = rank
        self._warned: set[int] = set()

    def fit(self, partner: int, own: Snapshot, header: Header) -> bool:
        """Whether the partner's snapshot contains the same tensors; both partners get the same result.

        If not, a warning is logged, once for each partner.
        """
        nbytes = own.buffer.layout.nbytes
        if (header.nbytes, header.layout) == (nbytes, own.fingerprint):
            return True
        if partner not in self._warned:
            self._warned.add(partner)
            log.warning(
                "Rank %d (step %d) and rank %d (step %d) have different trainable parameters or dtypes (%d and %d"
                " bytes). They skip exchanges with each other until these match.",
                *(self._rank, own.step, partner, header.step, nbytes, header.nbytes),
            )
        return False

    def transfer(
        self, link: Link, own: Snapshot | None, incoming: Tensor | None, step: int, on_complete: Callable[[], None]
    ) -> None:
        """Send ``own`` and receive ``incoming`` (1-D, uint8); one of them may be None.

        It returns after both peers have acknowledged the transfer.

        Args:
            link: link between the two peers.
            own: snapshot to send.
            incoming: buffer for the received payload.
            step: step of this rank.
            on_complete: called once the incoming payload has arrived completely; without one, once the peer has ours.

        Raises:
            LinkError, RuntimeError: if the link is broken, or the peer sends an unexpected message.
        """
        if own is not None and own.staged is not None:
            own.staged.ready()
        link.send_and_receive(None if own is None else own.payload, incoming)
        if incoming is not None:
            on_complete()
        link.send(Header(Message.RECEIVED, step, 0))
        answer = link.receive_header()
        if answer.kind != Message.RECEIVED:
            raise LinkError(f"{link.peer} sent a message of kind {answer.kind} instead of an acknowledgement")
        link.flush()  # not earlier: the peer receives this message only after it has sent its own acknowledgement
        if incoming is None:
            on_complete()
        with self._counting:
            self.bytes_sent += 0 if own is None else own.payload.nbytes
            self.bytes_received += 0 if incoming is None else incoming.nbytes


def accept(link: Link, own: Snapshot, number: int = 0) -> bool:
    """Accept a request with the header of ``own``; return whether the requesting peer still wants the exchange.

    Raises:
        LinkError, RuntimeError: if the link is broken, or the peer sends an unexpected message.
    """
    link.send(own.header(Message.ANSWER, number))
    decision = link.receive_header()
    link.flush()  # not earlier: if the link breaks, gloo reliably ends only the wait for a receive
    if decision.kind not in (Message.GO, Message.CANCELLED):
        raise LinkError(f"{link.peer} sent a message of kind {decision.kind} after an answer")
    return decision.kind == Message.GO
