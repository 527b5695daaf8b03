"""The outer step: an update with the change of a replica's parameters during a round.

A replica trains separately for a round, from the global parameters a to θ. **DiLoCo** (Douillard et al. 2023,
arXiv:2311.08105, Algorithm 1) uses the mean change over all replicas as a gradient, the pseudo-gradient Δ, for a step
of SGD with Nesterov momentum. With η = 1 and γ = 0 it is **LocalSGD** (Stich 2019, arXiv:1805.09767):

    Δ = mean over replicas of (a − θ_i);   v ← γ v + Δ;   a ← a − η (Δ + γ v)

Under **elastic gossip** every replica makes its own outer step, then mixes the result with its partners' results, and
adds a part of the mixing to its momentum:

    Δ_i = θ_i − a_i;   v_i ← γ v_i + Δ_i;   y_i = a_i + η (Δ_i + γ v_i)                              propose
    c_i = −α Σ_k (y_i − y_k);   θ_i ← y_i + c_i;   a_i ← y_i + c_i;   v_i ← v_i + (1 − γ) c_i / η    absorb

Mixing sums to zero over the replicas. Their mean therefore makes DiLoCo's step with the mean change, whichever ranks
mix. The reason for the factor 1 − γ: the part of one mixing in the momentum moves the replica in all later rounds
together by (γ² + γ³ + …)(1 − γ) c_i = γ² c_i. This is less than the mixing itself, so that it cannot overshoot,
whatever follows. With the full c_i / η, the replicas diverge without bound.

The first changes of random weights are soon out of date, and the momentum would repeat them for many rounds. In a
**warm-up**, γ therefore rises from 0, as in Sutskever et al. 2013 for plain SGD, and η goes from 1 to its value.

All functions work element by element, so a caller may pass tensors of any shape and split them in any way.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_gossip.arguments import check_integer, check_number
from lightning_gossip.compression.codec import Codec

Rows = Mapping[str, Sequence[int]]
"""By a parameter's name, the start and the end of a range of its first dimension that is longer than 1."""

_LEFT_AFTER_A_ROUND = 0.1
"""The part of an optimizer's momentum that may remain after a round, if gossip's step has a momentum too."""


def keeps_residual(codec: Codec | None) -> bool:
    """Return whether replicas keep what ``codec`` has not sent, so that they still differ after a round."""
    return codec is not None and codec.error_feedback


def is_blocking(overlap: bool, delay: int, codec: Codec | None) -> bool:
    """Return whether replicas rest during a round of LocalSGD or DiLoCo, and are all equal after it."""
    return not (overlap or delay or keeps_residual(codec))


@dataclass(frozen=True, slots=True)
class OuterStep:
    """SGD with Nesterov momentum on the change of the parameters during a round.

    Args:
        lr: η, above 0; 1 applies the change as it is.
        momentum: γ, at least 0 and below 1.
        warmup: steps of the run in which γ rises to this value; at least 0.

    Raises:
        ValueError: if an argument is invalid.
    """

    lr: float = 1.0
    momentum: float = 0.0
    warmup: int = 0

    def __post_init__(self) -> None:
        check_number("outer_lr", self.lr, low=0, open_low=True)
        check_number("outer_momentum", self.momentum, low=0, high=1, open_high=True)
        check_integer("outer_warmup", self.warmup, low=0)

    def as_json(self) -> dict[str, float]:
        """Return the settings under the names of the strategies' arguments."""
        return {"outer_lr": float(self.lr), "outer_momentum": float(self.momentum), "outer_warmup": self.warmup}

    @property
    def is_plain(self) -> bool:
        """Whether the learning rate is 1 and the momentum 0, so that the step does not modify the change."""
        return self.lr == 1 and self.momentum == 0

    @property
    def amplification(self) -> float:
        """How many times a steady change of the replicas is amplified, η / (1 − γ)."""
        return self.lr / (1 - self.momentum)

    @property
    def moves_by_momentum(self) -> bool:
        """Whether gossip's step moves a replica by γ v, so that the move needs no memory of its own."""
        return self.lr == 1 and self.momentum > 0

    @property
    def absorbed(self) -> float:
        """The part of a mixing that is added to the momentum, (1 − γ) / η."""
        return (1 - self.momentum) / self.lr

    def at(self, step: int) -> OuterStep:
        """Return the outer step for the round of a training step, which differs from this one during the warm-up.

        It is for :meth:`descend` and :meth:`propose`. :attr:`absorbed` does not change in the warm-up, so that mixings
        of ranks at different steps sum to zero, too.
        """
        if step >= self.warmup:
            return self
        part = step / self.warmup
        return OuterStep(1 + part * (self.lr - 1), part * self.momentum)

    def momentum_warning(self, momentum: float, name: str, period: int) -> str:
        """Return a warning if an optimizer's ``momentum`` outlasts a round, so that :meth:`propose` repeats it.

        Args:
            name: the argument that sets ``period``, the steps of a round.
        """
        if self.momentum == 0 or momentum**period <= _LEFT_AFTER_A_ROUND:
            return ""
        return (
            f"Both momenta are high: `outer_momentum` is {self.momentum:g}, and the optimizer's momentum (or"
            f" Adam's first beta) is {momentum:g}, with `{name}={period}`. Together they overshoot, and training can"
            " end at a much higher loss. Set the optimizer's to 0, or remove `outer_momentum`. With `OneCycleLR` and"
            " `CyclicLR`, also pass `cycle_momentum=False`."
        )

    @torch.no_grad()
    def descend(
        self, theta: list[Tensor], starts: list[Tensor], velocities: list[Tensor], gradients: list[Tensor]
    ) -> None:
        """Make DiLoCo's step, v ← γ v + Δ, a ← a − η (Δ + γ v), as ``torch.optim.SGD(nesterov=True)`` does.

        Args:
            theta: changed in place by the same amount as a; may be empty.
            starts: global parameters a, changed in place.
            velocities: v, changed in place; empty without momentum.
            gradients: Δ, the mean over replicas of a − θ_i; overwritten.
        """
        directions = gradients
        if velocities:
            # the CPU would round a plain number to the dtype of the tensors
            torch._foreach_mul_(velocities, torch.tensor(self.momentum, dtype=torch.float64, device="cpu"))
            torch._foreach_add_(velocities, gradients)
            torch._foreach_add_(directions, velocities, alpha=self.momentum)
        torch._foreach_add_(starts, directions, alpha=-self.lr)
        if theta:
            torch._foreach_add_(theta, directions, alpha=-self.lr)

    @torch.no_grad()
    def propose(
        self, theta: list[Tensor], starts: list[Tensor], velocities: list[Tensor], moves: list[Tensor] | None = None
    ) -> None:
        """Make gossip's step in place: v ← γ v + Δ with Δ = θ − a, and a ← y = θ + (η − 1) Δ + η γ v.

        Args:
            theta: the parameters θ, which do not change.
            starts: their global parameters a.
            velocities: their momentum v; empty without momentum.
            moves: receives y − θ. It is not needed with :attr:`moves_by_momentum`.
        """
        torch._foreach_sub_(starts, theta)  # −Δ
        if velocities:
            torch._foreach_mul_(velocities, self.momentum)
            torch._foreach_sub_(velocities, starts)
        if moves is None and velocities and self.lr == 1:
            torch._foreach_copy_(starts, theta)
            torch._foreach_add_(starts, velocities, alpha=self.momentum)
            return
        torch._foreach_mul_(starts, 1 - self.lr)
        if velocities:
            torch._foreach_add_(starts, velocities, alpha=self.lr * self.momentum)
        if moves is not None:
            torch._foreach_copy_(moves, starts)
        torch._foreach_add_(starts, theta)
