"""How much of a transfer has arrived. gloo does not tell, but it writes straight into the receiver's buffer."""

import numpy as np
from torch import Tensor

STRIDE = 2**15
"""Bytes between two markers. A transfer makes progress if this much arrives within the time limit."""
_MARKER = 0xA5


class TransferProgress:
    """Counts the bytes of a link's current transfer. The link's thread updates it, and any thread may read it."""

    def __init__(self) -> None:
        self._transfer = self._complete = 0
        self._markers: np.ndarray | None = None

    def restart(self) -> None:
        """Begin the next transfer, and release the buffer of an incomplete payload."""
        self._transfer = self._transfer + 1
        self._complete = 0
        self._markers = None

    def expect(self, buffer: Tensor) -> None:
        """Put markers into ``buffer`` (1-D, uint8, host memory), which the payload then overwrites."""
        if buffer.nbytes > STRIDE:
            markers = buffer.numpy()[::STRIDE]
            markers.fill(_MARKER)
            self._markers = markers

    def complete(self, buffer: Tensor) -> None:
        """Count the payload in ``buffer`` as received."""
        self._markers = None
        self._complete += buffer.nbytes

    def read(self) -> tuple[int, int]:
        """Return the transfer's number, and its bytes in whole strides. A byte that equals its marker is missed."""
        strides = self._complete // STRIDE
        if (markers := self._markers) is not None:
            strides += int(np.count_nonzero(markers != _MARKER))
        return self._transfer, STRIDE * strides
