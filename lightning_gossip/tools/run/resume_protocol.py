"""The protocol of a byte stream that continues on a new connection after a break. It does no I/O.

Each frame has a kind, an offset in the stream, and the length of its payload:

==========  ==========================================================================================================
``RESUME``  The first frame on every connection: the offset up to which this end has received.
``DATA``    The bytes at this offset. The sender keeps them until they are acknowledged.
``CLOSE``   The end of the data. It takes up one offset, so it is acknowledged and repeated like a byte.
``ACK``     The offset up to which the application has taken the data. Repeated, it is a heartbeat.
``END``     This end has forgotten the stream.
==========  ==========================================================================================================

At most a window of data is unacknowledged. So a receiver can always read on, even if its application does not, and a
silent connection is a broken one.
"""

import struct
from collections import deque

WINDOW = 1 << 24
"""More than bandwidth times round-trip time, which is 12 MB at 1 Gbit/s and 100 ms."""

HEADER = struct.Struct("!BQI")
RESUME, DATA, CLOSE, ACK, END = range(5)
END_FRAME = HEADER.pack(END, 0, 0)


class ProtocolError(Exception):
    """The other end has sent a frame that does not fit this stream."""


class StreamState:
    """One end of a stream.

    Attributes:
        received, acknowledged: the offsets up to which this end has received, and has acknowledged that.
        has_closed, peer_has_closed: whether the data of this end, and that of the other, is complete.
        has_answer: whether the other end has answered on the current connection.
        has_ended: whether the other end has forgotten the stream.
    """

    def __init__(self, window: int = WINDOW) -> None:
        self.received = self.acknowledged = 0
        self.has_closed = self.peer_has_closed = self.has_answer = self.has_ended = False
        self._window = window
        self._kept: deque[tuple[int, bytes]] = deque()  # with their offsets
        self._sent = self._confirmed = self._connections = 0
        self._outgoing: list[bytes] = []
        self._header, self._missing = b"", 0  # of the frame that is arriving: its start, or its remaining payload

    @property
    def room(self) -> int:
        """The most bytes that :meth:`send` may get now."""
        return self._window - (self._sent - self._confirmed)

    @property
    def is_delivered(self) -> bool:
        """Whether this end has closed, and the other one has acknowledged everything."""
        return self.has_closed and self._confirmed == self._sent

    def connect(self) -> None:
        """Begin a new connection, and discard the incomplete frames of the previous one."""
        self._connections += 1
        self._header = b""
        self._missing = 0
        self.has_answer = False
        self._outgoing = [HEADER.pack(RESUME, self.received, 0), HEADER.pack(ACK, self.acknowledged, 0)]
        if self._connections == 1:  # the other end has nothing yet, which saves a round trip
            self._repeat_from(0)

    def send(self, data: bytes) -> None:
        """Send up to :attr:`room` bytes; no bytes close the stream."""
        self._kept.append((self._sent, data))
        if self.has_answer or self._connections == 1:
            self._frame(self._sent, data)
        self._sent = self._sent + (len(data) or 1)
        self.has_closed = not data

    def acknowledge(self, offset: int) -> None:
        """Tell the other end that the application has taken the data up to ``offset``."""
        self.acknowledged = offset
        self._outgoing.append(HEADER.pack(ACK, offset, 0))

    def take_outgoing(self) -> bytes:
        """Return the bytes to write to the current connection."""
        outgoing, self._outgoing = self._outgoing, []
        return b"".join(outgoing)

    def receive(self, arrived: bytes) -> list[memoryview]:
        """Take bytes from the current connection, and return the application's data in them.

        Raises:
            ProtocolError: for an impossible offset or an unknown frame.
        """
        rest = memoryview(arrived)
        data = []
        while rest:
            count = min(len(rest), self._missing or HEADER.size - len(self._header))
            part = rest[:count]
            rest = rest[count:]
            if self._missing:
                data.append(part)
                self.received += count
                self._missing -= count
            else:
                self._header += part
                if len(self._header) == HEADER.size:
                    header, self._header = self._header, b""
                    self._begin_frame(*HEADER.unpack(header))
        return data

    def _begin_frame(self, kind: int, offset: int, length: int) -> None:
        if kind in (DATA, CLOSE):
            _check("offset of data", offset, self.received, self.received)
            _check("end of data", offset + length, offset, self.acknowledged + self._window)
            if kind == CLOSE:
                self.received, self.peer_has_closed = offset + 1, True
            else:
                self._missing = length
        elif kind == ACK:
            _check("acknowledged offset", offset, self._confirmed, self._sent)
            self._confirmed = offset
            while self._kept and _end_of(*self._kept[0]) <= offset:
                self._kept.popleft()
        elif kind == RESUME and not self.has_answer:
            _check("offset to resume from", offset, self._confirmed, self._sent)
            self.has_answer = True
            if self._connections > 1:
                self._repeat_from(offset)
        elif kind == END:
            self.has_ended = True
        else:
            raise ProtocolError(f"it has sent an unexpected frame of kind {kind}")

    def _repeat_from(self, offset: int) -> None:
        for start, data in self._kept:
            if _end_of(start, data) > offset:
                self._frame(max(start, offset), data[max(0, offset - start) :])

    def _frame(self, offset: int, data: bytes) -> None:
        self._outgoing += HEADER.pack(DATA if data else CLOSE, offset, len(data)), data


def _end_of(start: int, data: bytes) -> int:
    return start + (len(data) or 1)


def _check(name: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        raise ProtocolError(f"the {name} must be from {low} to {high}, got {value}")
