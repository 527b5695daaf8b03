"""The orthogonalization by a singular value decomposition in NumPy, without the package."""

import numpy as np


def orthogonalized(update):
    left, values, right = np.linalg.svd(update, full_matrices=False)
    values = values / np.sqrt(np.sum(values**2))
    for _ in range(5):
        values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
    direction = np.where(update == 0, 0, (left * values) @ right)
    return direction * np.vdot(direction, update) / np.vdot(direction, direction)


def correction(update, gain, step):
    matrix = update.reshape(len(update), -1)
    return min(1, step / 300) * (gain * orthogonalized(matrix) - matrix).reshape(update.shape)
