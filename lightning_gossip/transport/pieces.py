"""The pieces in which a large payload travels, so that its way from one GPU to another is a pipeline.

While one piece is copied to the host, the one before it crosses the link or the shared memory, and the one before that
is copied to the other GPU. The cut depends only on the payload's size, because the other end may have no GPU.
"""

from collections.abc import Callable
from typing import NamedTuple

MOST = 8
"""The most pieces of a payload. Each costs a helper thread one wait, and the pipeline takes one piece to fill."""

LEAST_BYTES = 2**22
"""The least size of a piece, except for the last one."""

_ALIGNMENT = 64  # bytes; no piece cuts an element of a flat buffer


def pieces(nbytes: int) -> list[slice]:
    """Return the ranges of the pieces of a payload, in ascending order; at least one."""
    size = max(LEAST_BYTES, -(-nbytes // (MOST * _ALIGNMENT)) * _ALIGNMENT)
    return [slice(start, min(start + size, nbytes)) for start in range(0, max(nbytes, 1), size)]


class Pipeline(NamedTuple):
    """What a link calls for each piece, in its thread.

    Attributes:
        before_send: waits until the outgoing payload is there up to this byte.
        after_receive: is told that this range of the incoming payload has arrived.
    """

    before_send: Callable[[int], None] = lambda end: None
    after_receive: Callable[[slice], None] = lambda where: None
