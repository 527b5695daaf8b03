"""Replay of the outer steps with all ranks in one loop, as a reference for the package's outer steps.

DiLoCo's outer optimizer is torch's own; elastic gossip uses only numpy. Both are independent of the inner training::

    rounds.begin(t, theta)   # θ(t), by replica
    ...                      # θ(t) + u(t)
    rounds.end(t, theta)     # θ(t+1), in place
"""

from collections.abc import Callable, Mapping, Sequence
from functools import reduce

import numpy as np
import torch
from torch import nn

Model = dict[str, np.ndarray]
Rounding = Callable[[np.ndarray], np.ndarray]
"""Rounds values to the dtype in which they are sent."""


def exactly(x: np.ndarray) -> np.ndarray:
    """Return ``x`` without rounding."""
    return x


def warmed(t: int, warmup: int, lr: float, momentum: float) -> tuple[float, float]:
    """Return the learning rate and the momentum of the round at step ``t``."""
    if t >= warmup:
        return lr, momentum
    return (lr * t + warmup - t) / warmup, momentum * t / warmup


class AllReduced:
    """LocalSGD and DiLoCo.

    Args:
        initial: the initial parameters of all replicas.
        ranks: number of replicas.
        period, lr, momentum, delay, fragments, warmup: of the scheme.
        parts: the fragment of each parameter.
        rounding: of the sent values.

    Attributes:
        common: the global parameters.
    """

    def __init__(
        self,
        initial: Model,
        ranks: int,
        *,
        period: int,
        lr: float,
        momentum: float,
        delay: int,
        parts: Mapping[str, int],
        fragments: int,
        rounding: Rounding = exactly,
        warmup: int = 0,
    ) -> None:
        self.ranks, self.period, self.delay = ranks, period, delay
        self.lr, self.momentum, self.warmup = lr, momentum, warmup
        self.parts, self.fragments, self.rounding = parts, fragments, rounding
        self._common = {name: nn.Parameter(torch.tensor(value)) for name, value in initial.items()}
        self._outer = {
            name: torch.optim.SGD([value], lr=lr, momentum=momentum, nesterov=momentum > 0)
            for name, value in self._common.items()
        }
        self._due: dict[int, list[tuple[str, list[np.ndarray]]]] = {}  # pending updates of the replicas

    @property
    def common(self) -> Model:
        return {name: value.detach().numpy() for name, value in self._common.items()}

    def begin(self, t: int, theta: Sequence[Model]) -> None:
        """Make the outer step with the snapshots of step ``t`` (counted from 1)."""
        for name, value in self._common.items():
            if t % self.period == self.parts[name] * self.period // self.fragments:
                at_snapshot = [theta[i][name].copy() for i in range(self.ranks)]
                start = value.detach().numpy()
                mean = self.rounding(reduce(np.add, (self.rounding(start - x) for x in at_snapshot)) / self.ranks)
                value.grad = torch.tensor(mean)
                [group] = self._outer[name].param_groups
                group["lr"], group["momentum"] = warmed(t, self.warmup, self.lr, self.momentum)
                self._outer[name].step()
                moves = [value.detach().numpy() - x for x in at_snapshot]
                self._due.setdefault(t + self.delay, []).append((name, moves))

    def end(self, t: int, theta: Sequence[Model]) -> None:
        """Apply what is due at the end of step ``t``."""
        for name, moves in self._due.pop(t, []):
            for i in range(self.ranks):
                theta[i][name] = theta[i][name] + moves[i]

    def settle(self, theta: Sequence[Model]) -> None:
        """Apply what is left at the end of training."""
        for t in sorted(self._due):
            self.end(t, theta)


class Gossip:
    """Elastic gossip with an outer step.

    Args:
        initial: the initial parameters of each replica, 1-D.
        choices: for the step of each round, the peer that each rank chose, -1 for none.
        alpha, lr, momentum, delay, warmup: of the scheme.
        rounding: of the sent values.

    Attributes:
        a, v: each replica's parameters after its last round, and its momentum; shape (ranks, size).
    """

    def __init__(
        self,
        initial: Sequence[np.ndarray],
        choices: Mapping[int, np.ndarray],
        *,
        alpha: float,
        lr: float,
        momentum: float,
        delay: int,
        rounding: Rounding = exactly,
        warmup: int = 0,
    ) -> None:
        self.warmup = warmup
        self.choices, self.alpha, self.lr, self.momentum = choices, alpha, lr, momentum
        self.delay, self.rounding = delay, rounding
        self.a = np.stack(initial)
        self.v = np.zeros_like(self.a)
        self._due: dict[int, tuple[np.ndarray, np.ndarray, np.ndarray]] = {}

    def begin(self, t: int, theta: np.ndarray) -> None:
        """Make the outer step of ``t`` (counted from 1), if it has a round, from the snapshots; shape (ranks, size)."""
        if t not in self.choices:
            return
        ranks, choices = range(len(theta)), self.choices[t]
        movement = theta - self.a
        lr, momentum = warmed(t, self.warmup, self.lr, self.momentum)
        self.v = momentum * self.v + movement
        y = self.a + lr * (movement + momentum * self.v)
        sent = [self.rounding(of_one) for of_one in y]
        c = np.zeros_like(y)
        for i in ranks:
            partners = {k for k in ranks if choices[k] == i or choices[i] == k}
            for k in sorted(partners):
                c[i] -= self.alpha * (sent[i] - sent[k])
        self._due[t + self.delay] = (y - theta, y, c)

    def end(self, t: int, theta: np.ndarray) -> None:
        """Apply what is due at the end of step ``t``."""
        if t in self._due:
            jump, y, c = self._due.pop(t)
            theta += jump + c
            self.a = y + c
            self.v = self.v + (1 - self.momentum) * c / self.lr

    def settle(self, theta: np.ndarray) -> None:
        """Apply what is left at the end of training."""
        for t in sorted(self._due):
            self.end(t, theta)
