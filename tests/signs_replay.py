"""The code of signs by its definition, in NumPy."""

import numpy as np


def as_signs(values, m):
    """Return what arrives of one tensor's values."""
    flat = np.asarray(values).ravel()
    neighbours = np.pad(flat, (0, -len(flat) % m)).reshape(-1, m)
    largest = np.abs(neighbours).max(1, initial=0)
    signs = np.where(neighbours.max(1, initial=0) == largest, 1, -1)
    places = m - 1 - (neighbours == (signs * largest)[:, None])[:, ::-1].argmax(1)
    scales = [
        np.full(len(block), np.float32(block.mean()))
        for block in np.split(largest, range(128, len(largest), 128))
        if len(block)
    ]
    sent = np.zeros_like(neighbours)
    sent[np.arange(len(sent)), places] = signs * np.concatenate([[], *scales])
    return sent.ravel()[: len(flat)].reshape(np.shape(values))
