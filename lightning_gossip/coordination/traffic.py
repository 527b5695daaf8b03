"""The bytes that this process has sent to other ranks and to Downpour's server, and has received from them.

Links, collectives and the values of the bulletin add to one count, whatever they carry. A snapshot in shared memory
counts as if it were sent, so that one host predicts a cluster. The small messages of the store, pickled values and the
collectives of the script or of DDP are not counted.
"""

from dataclasses import dataclass


@dataclass
class Traffic:
    """Bytes in each direction."""

    sent: int = 0
    received: int = 0

    def add(self, sent: int, received: int) -> None:
        """Count a transfer."""
        self.sent += sent
        self.received += received


OF_PROCESS = Traffic()
"""The count since the process began. It has no lock, which a fork could inherit while another thread holds it."""


class TrafficMeter:
    """Reads the traffic of one run: that of the process from now on, and what a checkpoint has recorded."""

    def __init__(self) -> None:
        self._offset = Traffic(-OF_PROCESS.sent, -OF_PROCESS.received)

    def add_earlier(self, sent: int, received: int) -> None:
        """Count the traffic that the run had before it was resumed."""
        self._offset.add(sent, received)

    def read(self) -> tuple[int, int]:
        """Return the bytes sent and the bytes received."""
        return OF_PROCESS.sent + self._offset.sent, OF_PROCESS.received + self._offset.received


def all_reduce_bytes(nbytes: int, ranks: int) -> int:
    """Return the bytes that a rank sends in a ring all-reduce of ``nbytes``. It receives as many."""
    return 2 * nbytes * (ranks - 1) // ranks


def broadcast_copies(distance: int, ranks: int) -> int:
    """Return how many copies a rank passes on in gloo's binomial tree, at this ``distance`` after the source."""
    strides = (2**power for power in range(ranks.bit_length()))
    return sum(distance < stride < ranks - distance for stride in strides)
