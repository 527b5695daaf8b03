"""The frame that block-wise quantization and sparse signs share: 16 float32 scales, then 128 symbols for each scale.

Its size is a multiple of 64 bytes, so every frame starts on a cache line. A block with a non-finite value has a
non-finite scale.
"""

from abc import abstractmethod
from typing import override

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec

SYMBOLS = 128
"""Number of symbols that share a scale."""

BLOCKS = 16
"""Number of blocks in a frame."""

_SCALE_BYTES = 4 * BLOCKS


class ScaledCodec(Codec):
    """A codec with this frame. Subclasses write to the caller's buffers, which saves the page faults of new memory."""

    blocks_per_frame = BLOCKS

    @property
    @abstractmethod
    def symbol_bits(self) -> int:
        """Number of bits in a symbol."""

    @abstractmethod
    @override
    def encode_into(self, values: Tensor, payload: Tensor, scratch: Tensor) -> None: ...

    @abstractmethod
    @override
    def decode_into(self, payload: Tensor, values: Tensor) -> None: ...

    @override
    def nbytes(self) -> int:
        return _SCALE_BYTES + BLOCKS * SYMBOLS * self.symbol_bits // 8

    @override
    def encode(self, values: Tensor) -> Tensor:
        payload = values.new_empty(len(values), self.nbytes(), dtype=torch.uint8)
        self.encode_into(values, payload, torch.empty_like(values))
        return payload

    @override
    def decode(self, payload: Tensor) -> Tensor:
        values = payload.new_empty(len(payload), self.frame_size, dtype=torch.float32)
        self.decode_into(payload, values)
        return values

    @override
    def is_finite(self, payload: Tensor) -> bool:
        scales, _ = split_frames(payload)
        return bool(scales.isfinite().all())


def split_frames(payload: Tensor) -> tuple[Tensor, Tensor]:
    """Return views of the scales of n frames, shape ``(n, 16, 1)``, and of their packed symbols, ``(n, bytes)``."""
    return payload[:, :_SCALE_BYTES].view(torch.float32).unsqueeze(2), payload[:, _SCALE_BYTES:].view(torch.int8)
