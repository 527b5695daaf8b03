"""How much of a payload has arrived. gloo does not tell, but it writes straight into the receiver's buffer."""

from __future__ import annotations

import numpy as np
from torch import Tensor

STRIDE = 2**15
"""Bytes between two markers. A transfer makes progress if this much arrives within the time limit."""
_MARKER = 0xA5


class Arrival:
    """Puts markers into ``buffer`` (1-D, uint8, host memory), which the payload then overwrites."""

    def __init__(self, buffer: Tensor) -> None:
        self._markers = buffer.numpy()[::STRIDE]
        self._markers.fill(_MARKER)

    def nbytes(self) -> int:
        """Return about how many bytes have arrived. A byte that equals its marker is missed."""
        return STRIDE * int(np.count_nonzero(self._markers != _MARKER))
