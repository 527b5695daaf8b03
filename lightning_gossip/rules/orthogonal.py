"""Orthogonalized updates: a replica equalizes the singular values of its own update of each weight matrix.

With U what the optimizer has added to a matrix since the last time, and η a gain:

    O = NewtonSchulz(U);   θ ← θ − U + η · O · ⟨O, U⟩ / ‖O‖²

A few directions dominate U, and a larger learning rate would overshoot in them. The rule shortens these directions and
lengthens all others. Averaging over replicas removes noise, so more replicas can use a larger gain.

The rule itself overshoots if the optimizer already converges between two applications. The optimizer then undoes the
last correction, which :func:`damp` detects. Heavy momentum reacts too slowly for that (:func:`momentum_factor`).

The Newton-Schulz iteration is that of ``torch.optim.Muon``. IsoLoCo (arXiv:2607.03011) orthogonalizes the averaged
update instead. Applied by each replica, the rule needs neither a global mean nor equal rounding on all nodes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import reduce
from itertools import pairwise, product

import torch
from torch import Tensor

INTERVAL = 16
"""Preferred number of steps whose updates are orthogonalized together."""

PUSH_INTERVAL = 5
"""The least interval for Downpour, which applies the rule to each push: larger corrections do more harm when stale."""

WARMUP = 100
"""Steps over which the rule is blended in. The first updates of a model are too large to be amplified."""

BLOCK = (256, 4096)
"""Limits of a block's sides. The shorter one bounds the arithmetic per weight, and both bound the memory."""

HEAVY_MOMENTUM = 0.95
"""The momentum above which an optimizer remembers gradients for much longer than ``INTERVAL`` steps."""

_UNDONE = -0.25
"""The cosine between an update and the previous correction below which the optimizer is undoing that correction."""

_RECOVERY = 0.05
_SAMPLE = 4096
_COEFFICIENTS = (3.4445, -4.775, 2.0315)
_ITERATIONS = 5

_OBLONG = 1.5
"""The ratio of a block's sides above which iterating on the Gram matrix takes fewer multiplications."""


def default_gain(replicas: int, outer_momentum: float = 0.0) -> float:
    """Return η for ``orthogonalize=True``: the heuristic 2 √replicas, which stops growing at four replicas.

    Outer momentum amplifies the updates too, so it takes the place of that fraction of the gain above 1.
    """
    return 1 + (1 - outer_momentum) * (2 * math.sqrt(min(replicas, 4)) - 1)


def is_due(step: int, period: int = INTERVAL, interval: int = INTERVAL) -> bool:
    """Whether the rule is applied before ``step``: about every ``interval`` steps, aligned with the exchanges."""
    cycle = period * max(1, round(interval / period))
    times = max(1, round(cycle / interval))
    return step * times % cycle < times


def is_matrix(weight: Tensor) -> bool:
    """Whether the rule applies: ``weight.flatten(1)`` is a real matrix with at least two rows and two columns."""
    return weight.is_floating_point() and weight.dim() > 1 and 1 < len(weight) < weight.numel()


def blocks(shape: torch.Size, limits: tuple[int, int] = BLOCK) -> Iterator[tuple[slice, slice]]:
    """Split a weight into blocks of about equal size, and yield the ranges of their first two dimensions.

    The kernel of a convolution is never split, so a block is a view in every memory format.
    """
    kernel = math.prod(shape[2:])
    rows, columns = limits if shape[0] <= shape[1] * kernel else reversed(limits)
    return product(_split(shape[0], rows), _split(shape[1], max(1, columns // kernel)))


def _split(length: int, limit: int) -> list[slice]:
    count = math.ceil(length / limit)
    return [slice(*ends) for ends in pairwise(length * index // count for index in range(count + 1))]


def correction(update: Tensor, gain: float, step: int, warmup: int = WARMUP) -> Tensor:
    """Return what the rule adds to a block of weights that already contains ``update``.

    Args:
        update: U, float32 or wider. Dimensions after the first count as columns.
        gain: η.
        step: the current step of the run.
        warmup: steps over which the result rises linearly from zero.
    """
    blend = step / warmup if step < warmup else 1.0
    return orthogonalize(update.flatten(1)).reshape_as(update).mul_(gain).sub_(update).mul_(blend)


def momentum_factor(momentum: float) -> float:
    """Return the factor of the corrections for an optimizer with this momentum or β₁; 1 up to ``HEAVY_MOMENTUM``."""
    return 1.0 if momentum <= HEAVY_MOMENTUM else (max(0.0, 1 - momentum) / (1 - HEAVY_MOMENTUM)) ** 2


def initial_damping(block: Tensor) -> Tensor:
    """Return the first state of :func:`damp` for a block: its strength, followed by a sample of its last correction."""
    state = block.new_zeros(1 + len(range(0, block.numel(), _stride(block))))
    state[0] = 1
    return state


def damp(change: Tensor, update: Tensor, state: Tensor) -> Tensor:
    """Scale a block's :func:`correction` by its strength, in place, and update ``state``.

    The strength is halved if ``update`` points against the previous correction. Otherwise it recovers toward 1.
    """
    strength, previous, stride = state[0], state[1:], _stride(update)
    cosine = torch.cosine_similarity(update.flatten()[::stride], previous, dim=0, eps=1e-20)
    strength.copy_(torch.where(cosine < _UNDONE, strength / 2, (strength + _RECOVERY).clamp(max=1)))
    previous.copy_(change.flatten()[::stride])
    return change.mul_(strength)


def _stride(block: Tensor) -> int:
    return block.numel() // _SAMPLE | 1  # odd, so that the sample is not confined to a few columns


def orthogonalize(update: Tensor) -> Tensor:
    """Return O · ⟨O, U⟩ / ‖O‖² for a matrix U: its singular values are all near the mean of those of U.

    O is set to zero wherever U is zero, so that pruned or masked weights do not change. The result is a projection of
    U, and therefore never has a larger norm.
    """
    tiny = torch.finfo(update.dtype).tiny
    scaled = update / update.abs().amax().clamp(min=tiny)  # the squares of a small update would underflow
    scaled /= scaled.norm().clamp(min=tiny)
    short, long = sorted(update.shape)
    iterate = _newton_schulz_on_gram if long > _OBLONG * short and _has_exact_products(update) else _newton_schulz
    direction = iterate(scaled).masked_fill_(update == 0, 0)
    return direction.mul_((direction * update).sum() / direction.square().sum().clamp(min=tiny))


def _newton_schulz(matrix: Tensor) -> Tensor:
    """Move singular values between 0.002 and 1 to between 0.68 and 1.21, and keep the singular vectors."""
    if matrix.shape[0] > matrix.shape[1]:
        return _newton_schulz(matrix.T).T
    linear, cubic, quintic = _COEFFICIENTS
    for _ in range(_ITERATIONS):
        gram = matrix @ matrix.T
        matrix = torch.addmm(matrix, torch.addmm(gram, gram, gram, beta=cubic, alpha=quintic), matrix, beta=linear)
    return matrix


def _newton_schulz_on_gram(matrix: Tensor) -> Tensor:
    """Return :func:`_newton_schulz` up to rounding, with two products along the long side instead of ten.

    Each iteration multiplies X by a polynomial Z of the Gram matrix R = X Xᵀ, so the next R is Z R Z.
    """
    linear, cubic, quintic = _COEFFICIENTS
    is_tall = matrix.shape[0] > matrix.shape[1]
    gram, factors = matrix.T @ matrix if is_tall else matrix @ matrix.T, list[Tensor]()
    for _ in range(_ITERATIONS):
        if factors:
            gram = factors[-1] @ gram @ factors[-1]
        factors.append(torch.addmm(gram, gram, gram, beta=cubic, alpha=quintic))
        factors[-1].diagonal().add_(linear)
    total = reduce(torch.matmul, factors)
    return matrix @ total if is_tall else total.T @ matrix


def _has_exact_products(like: Tensor) -> bool:
    """Whether matrix products keep all bits. With TF32 or bfloat16, R gets negative eigenvalues, which diverge.

    Several flags and environment variables select these formats, so this tries a product. On a GPU that would block,
    and the plain iteration launches fewer kernels there.
    """
    if not like.is_cpu:
        return False
    probe = like.new_full((32, 32), 1 + 2**-12)
    return bool((probe @ probe)[0, 0] > 32)
