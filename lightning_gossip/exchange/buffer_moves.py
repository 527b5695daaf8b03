"""Finds out whether a rank's own steps keep a buffer nearer to rank 0's than holding its last copy would.

They do for a sum, which grows alike on all ranks. They do not for the running mean of data that differ between ranks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor
from torch.linalg import vector_norm

from lightning_gossip.replica.tensors import sample, wide

_MEMORY = 0.9
"""The weight of the earlier copies in a buffer's gain."""


class _Track(NamedTuple):
    """Samples of this rank's buffer and of rank 0's at the last copy, and by how much moving has beaten holding."""

    own: Tensor
    posted: Tensor
    gain: float


class BufferMoves:
    """Compares the moves of one rank's buffers with those of rank 0's, until a buffer is held for the first time."""

    def __init__(self) -> None:
        self._tracks: dict[str, _Track] = {}

    def begin(self, buffers: Mapping[str, Tensor]) -> None:
        """Start from ``buffers``, which are the same on all ranks."""
        samples = {name: _sample(buffer) for name, buffer in buffers.items()}
        self._tracks = {name: _Track(values, values, 0.0) for name, values in samples.items()}

    def note(self, name: str, own: Tensor, posted: Tensor, is_copied: bool) -> None:
        """Compare the moves since the last call. With ``is_copied``, the buffer continues from the ``posted`` value."""
        last = self._tracks.pop(name, None)
        if last is None:
            return
        own, posted = _sample(own), _sample(posted)
        if posted.shape == last.posted.shape:
            move = posted - last.posted
            gain = vector_norm(move) - vector_norm(own - last.own - move)
            self._tracks[name] = _Track(posted if is_copied else own, posted, _MEMORY * last.gain + gain.item())

    def needs_holding(self, name: str) -> bool:
        """Whether to hold a buffer that differs from rank 0's. That is final, because a held buffer does not move."""
        if name in self._tracks and self._tracks[name].gain > 0:
            return False
        self._tracks.pop(name, None)
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data and tensors."""
        return {name: track._asdict() for name, track in self._tracks.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`."""
        self._tracks = {name: _Track(t["own"].cpu(), t["posted"].cpu(), t["gain"]) for name, t in state.items()}


def _sample(buffer: Tensor) -> Tensor:
    return sample(buffer).to("cpu", wide(buffer.dtype))
