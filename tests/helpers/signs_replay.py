"""The code of signs by its definition, in NumPy."""

import numpy as np


def as_signs(values, m):
    """Return what arrives of one tensor's values."""
    flat = np.asarray(values).ravel()
    groups = np.pad(flat, (0, -len(flat) % (128 * m))).reshape(-1, 128, m)
    decoded = np.zeros_like(groups)
    for block, out in zip(groups, decoded, strict=True):
        magnitudes = (np.abs(block).astype(np.float32).view(np.uint32) & 0xFFFF0000).view(np.float32)
        largest = magnitudes.max(1).astype(np.float64)
        if largest.any():
            scale = np.float32(np.square(largest).sum() / largest.sum())
            sent = np.flatnonzero(largest > scale / 2)
            indices = m - 1 - magnitudes[sent, ::-1].argmax(1)
            out[sent, indices] = np.sign(block[sent, indices]) * scale
    return decoded.ravel()[: len(flat)].reshape(np.shape(values))
