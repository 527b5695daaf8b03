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


class Damping:
    """Halves the strength of a block's corrections whenever the next update undoes one."""

    def __init__(self):
        self.strength, self.previous = 1.0, None

    def __call__(self, update, gain, step):
        if self.previous is not None:
            undone = np.vdot(update, self.previous) < -np.linalg.norm(update) * np.linalg.norm(self.previous) / 4
            self.strength = self.strength / 2 if undone else min(1, self.strength + 0.05)
        self.previous = correction(update, gain, step)
        return self.strength * self.previous


def initial():
    return np.random.default_rng(0).normal(size=SHAPE)


def target(replica, step):
    return np.random.default_rng([replica, step]).normal(size=SHAPE)


def replay(steps, period, delay=0, gain=3, replicas=2, shards=1, overlap=True):
    """Return the replicas after SGD on ½ ‖θ − target‖². Between two replicas, gossip and LocalSGD both average."""
    weights = np.stack([initial()] * replicas)
    updates, moves = np.zeros_like(weights), {}
    dampings = [[Damping() for _ in range(shards)] for _ in range(replicas)]
    for step in range(1, steps + 1):
        if overlap and step % period == 0:
            moves[step + delay] = weights.mean(axis=0) - weights
        change = -LR * (weights - [target(replica, step) for replica in range(replicas)])
        updates += change
        weights += change
        sent_at = step + overlap  # the step of the next snapshot
        if sent_at % 16 == 0:
            for weight, update, own in zip(weights, updates, dampings, strict=True):
                parts = zip(own, np.array_split(update, shards), strict=True)
                weight += np.concatenate([damped(part, gain, sent_at) for damped, part in parts])
            updates[:] = 0
        if not overlap and step % period == 0:
            moves[step + delay] = weights.mean(axis=0) - weights
        weights += moves.pop(step, 0)
    return weights
