"""In-place changes of chunks of the parameters, which ``orthogonalize`` can follow without a pass of its own."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

Places = Sequence[tuple[Any, slice]]
"""For each of some chunks, the name or index of its tensor and its range of elements."""


class Move:
    """Changes chunks of a replica's parameters. A subclass changes other tensors with them, in the same pass."""

    def add(self, batch: Places, chunks: Sequence[Tensor], moves: Sequence[Tensor], alpha: float = 1) -> None:
        """Add ``alpha`` times ``moves`` to ``chunks``, which hold the elements ``batch`` of the parameters."""
        torch._foreach_add_(list(chunks), list(moves), alpha=alpha)

    def subtract(self, batch: Places, chunks: Sequence[Tensor], moves: Sequence[Tensor], alpha: float = 1) -> None:
        """Subtract ``alpha`` times ``moves`` from ``chunks``; see :meth:`add`."""
        self.add(batch, chunks, moves, -alpha)


class MoveAcrossDevices(Move):
    """Makes the move ``inner`` for parameters that lie on several devices, one chunk at a time."""

    def __init__(self, inner: Move) -> None:
        self._inner = inner

    def add(self, batch: Places, chunks: Sequence[Tensor], moves: Sequence[Tensor], alpha: float = 1) -> None:
        """See :meth:`Move.add`."""
        for place, chunk, move in zip(batch, chunks, moves, strict=True):
            self._inner.add([place], [chunk], [move.to(chunk.device)], alpha)
