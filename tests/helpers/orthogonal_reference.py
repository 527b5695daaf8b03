"""The orthogonalization by a singular value decomposition in NumPy, without the package."""

import numpy as np

SHAPE, LR = (5, 3, 2, 2), 0.05


def orthogonalized(update):
    left, values, right = np.linalg.svd(update, full_matrices=False)
    values = values / np.sqrt(np.sum(values**2))
    for _ in range(5):
        values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
    direction = np.where(update == 0, 0, (left * values) @ right)
    return direction * np.vdot(direction, update) / np.vdot(direction, direction)


def correction(update, gain, step):
    matrix = update.reshape(len(update), -1)
    return min(1, step / 100) * (gain * orthogonalized(matrix) - matrix).reshape(update.shape)


def initial():
    return np.random.default_rng(0).normal(size=SHAPE)


def target(replica, step):
    return np.random.default_rng([replica, step]).normal(size=SHAPE)


def replay(steps, period, delay=0, gain=3, replicas=2, shards=1):
    """Return the replicas after SGD on ½ ‖θ − target‖². Between two replicas, gossip and LocalSGD both average."""
    weights = np.stack([initial()] * replicas)
    updates, moves = np.zeros_like(weights), {}
    for step in range(1, steps + 1):
        if step % period == 0:
            moves[step + delay] = weights.mean(axis=0) - weights
        change = -LR * (weights - [target(replica, step) for replica in range(replicas)])
        updates += change
        weights += change + moves.pop(step, 0)
        if step % 16 == 15:
            for weight, update in zip(weights, updates, strict=True):
                weight += np.concatenate([correction(part, gain, step + 1) for part in np.array_split(update, shards)])
            updates[:] = 0
    return weights
