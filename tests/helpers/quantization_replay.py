"""An independent numpy version of `replica/snapshots/blocks.py`, for replays."""

from collections.abc import Callable

import numpy as np


def to_blocks(bits: int, dtype: type = np.float64) -> Callable[[np.ndarray], np.ndarray]:
    """Return a function that rounds one tensor to numbers of `bits` bits with a common scale for each 128.

    It computes in `dtype`, which decides about values half-way between two codes.
    """
    most = 2 ** (bits - 1) - 1

    def rounding(x: np.ndarray) -> np.ndarray:
        flat, rounded = x.reshape(-1).astype(dtype), []
        for begin in range(0, flat.size, 128):
            block = flat[begin : begin + 128]
            scale = dtype(np.float32(np.abs(block).max() / most))
            rounded.append(np.round(block / scale) * scale if scale else block * 0)
        return np.concatenate(rounded).reshape(x.shape)

    return rounding


def around(anchor: np.ndarray, bits: int = 4) -> Callable[[np.ndarray], np.ndarray]:
    """Return a function that rounds the difference to `anchor` as `to_blocks` does."""
    rounding = to_blocks(bits)
    return lambda x: anchor + rounding(x - anchor)
