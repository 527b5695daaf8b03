"""Orthogonalized updates: a replica equalizes the singular values of its own update of each weight matrix.

With U what the optimizer has added to a matrix since the last time, and g a gain:

    O = NewtonSchulz(U);   θ ← θ − U + g · O · ⟨O, U⟩ / ‖O‖²

A few directions dominate U, and a larger learning rate would overshoot in them. The rule shortens these directions and
lengthens all others. Averaging over replicas removes noise, so more replicas can use a larger gain.

The rule itself overshoots if the optimizer already converges between two applications. The optimizer then undoes the
last correction, which :func:`damp` detects. Heavy momentum reacts too slowly for that (:func:`momentum_factor`).

The Newton-Schulz iteration is that of ``torch.optim.Muon``. IsoLoCo (arXiv:2607.03011) orthogonalizes the averaged
update instead. Applied by each replica, the rule needs neither a global mean nor equal rounding on all nodes.
"""

import math
from collections.abc import Iterator
from itertools import pairwise, product

import torch
from torch import Tensor
from torch.linalg import vecdot, vector_norm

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

OUTLIER = 100
"""How many times larger than the other weights of its block, and than 1, an outlier is. T5's embeddings reach 51."""

_UNDONE = -0.25
"""The cosine between an update and the previous correction below which the optimizer is undoing that correction."""

_RECOVERY = 0.05
_SAMPLE = 4096
_COEFFICIENTS = (3.4445, -4.775, 2.0315)
_ITERATIONS = 5

_OBLONG = 1.5
"""The ratio of a block's sides above which iterating on the Gram matrix takes fewer multiplications."""


def default_gain(replicas: int, outer_momentum: float = 0.0) -> float:
    """Return g for ``orthogonalize=True``: the heuristic 2 √replicas, which stops growing at four replicas.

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
        gain: g.
        step: the current step of the run.
        warmup: steps over which the result rises linearly from zero.
    """
    return corrections(update[None], gain, step, warmup)[0]


def corrections(updates: Tensor, gain: float, step: int, warmup: int = WARMUP) -> Tensor:
    """Return the :func:`correction` of each block in a stack."""
    blend = step / warmup if step < warmup else 1.0
    return _projections(updates.flatten(2), gain * blend).view(updates.shape).sub_(updates, alpha=blend)


def clear_outliers(updates: Tensor, weights: Tensor) -> Tensor:
    """Set the updates of outliers to zero, in place, so that the rule neither changes nor sees these weights.

    Outliers are masks, such as the forbidden transitions of a CRF at −10,000. Their weight decay, or the write that
    sets or lifts them, dwarfs all other updates, and the rule would spread it over the block.

    Args:
        updates: a stack of U.
        weights: the stack of blocks that contain them.
    """
    if updates.is_cpu and _largest(weights) + _largest(updates) <= OUTLIER:  # on a GPU, this shortcut would block
        return updates
    sizes = torch.hypot(weights, updates)  # large if the weight is large now, or was before
    others = sizes.masked_fill(sizes > OUTLIER, 0).mean(tuple(range(1, sizes.dim())), keepdim=True)
    return updates.masked_fill_(sizes > others.clamp_(min=1).mul_(OUTLIER), 0)


def _largest(values: Tensor) -> float:
    low, high = torch.aminmax(values)
    return max(-float(low), float(high))


def momentum_factor(momentum: float) -> float:
    """Return the corrections' factor for a momentum or β₁: ((1 − β) / 0.05)² above ``HEAVY_MOMENTUM``, else 1."""
    return 1.0 if momentum <= HEAVY_MOMENTUM else (max(0.0, 1 - momentum) / (1 - HEAVY_MOMENTUM)) ** 2


def initial_damping(block: Tensor) -> Tensor:
    """Return the first state of :func:`damp` for a block: its strength, followed by a sample of its last correction."""
    state = block.new_zeros(1 + len(range(0, block.numel(), _stride(block.numel()))), device="cpu")
    state[0] = 1
    return state


def damp(change: Tensor, update: Tensor, state: Tensor) -> Tensor:
    """Scale a block's :func:`correction` by its strength, in place, and update ``state``.

    The strength is halved if ``update`` points against the previous correction, with a cosine below ``_UNDONE``.
    Otherwise it recovers by ``_RECOVERY``, up to 1. All three arguments may also be stacks.
    """
    strength = state[..., 0]
    previous = state[..., 1:]
    sample, latest = (_sample(each.flatten(strength.dim())) for each in (update, change))
    margin = vecdot(sample, previous).addcmul_(sample.norm(dim=-1), previous.norm(dim=-1), value=-_UNDONE)
    torch.clamp(torch.where(margin < 0, strength / 2, strength + _RECOVERY), max=1, out=strength)
    previous.copy_(latest)
    return change.mul_(strength.view(strength.shape + (1,) * (change.dim() - strength.dim())))


def _sample(flat: Tensor) -> Tensor:
    return flat[..., :: _stride(flat.shape[-1])]


def _stride(numel: int) -> int:
    return numel // _SAMPLE | 1  # odd, so that the sample is not confined to a few columns


def orthogonalize(update: Tensor) -> Tensor:
    """Return O · ⟨O, U⟩ / ‖O‖² for a matrix U: its singular values are all near the mean of those of U.

    O is set to zero wherever U is zero, so that pruned or masked weights do not change. The result is a projection of
    U, and therefore never has a larger norm.
    """
    return _projections(update[None], 1.0)[0]


def _projections(updates: Tensor, factor: float) -> Tensor:
    """Return ``factor`` times :func:`orthogonalize` of each matrix in a stack."""
    tiny = torch.finfo(updates.dtype).tiny
    sides = (1, 2)
    work = torch.abs(updates, out=updates.new_empty(updates.shape))
    # the squares of a small update would underflow
    torch.div(updates, work.amax(sides, keepdim=True).clamp_(min=tiny), out=work)
    work /= vector_norm(work, dim=sides, keepdim=True).clamp_(min=tiny)
    short, long = sorted(updates.shape[1:])
    iterate = _newton_schulz_on_gram if long > _OBLONG * short and _has_exact_products(updates) else _newton_schulz
    directions = iterate(work)
    directions *= torch.ne(updates, 0, out=work)
    along = torch.mul(directions, updates, out=work).sum(sides, keepdim=True)
    squares = torch.mul(directions, directions, out=work).sum(sides, keepdim=True)
    return directions.mul_(along.div_(squares.clamp_(min=tiny)).mul_(factor))


def _newton_schulz(matrices: Tensor) -> Tensor:
    """Move singular values between 0.002 and 1 to between 0.68 and 1.21, and keep the singular vectors.

    ``matrices`` is overwritten. The result is in other memory, because the number of iterations is odd.
    """
    linear, cubic, quintic = _COEFFICIENTS
    spare = torch.empty_like(matrices)
    for _ in range(_ITERATIONS):
        gram = _gram(matrices)
        gram = torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic)
        result = torch.baddbmm(matrices, *_on_short_side(gram, matrices), beta=linear, out=spare)
        matrices, spare = result, matrices
    return matrices


def _newton_schulz_on_gram(matrices: Tensor) -> Tensor:
    """Return :func:`_newton_schulz` up to rounding, with two products along the long side instead of ten.

    Each iteration multiplies X by a polynomial Z of the Gram matrix R = X Xᵀ, so the next R is Z R Z.
    """
    gram = _gram(matrices)
    total = factor = _polynomial(gram)
    for _ in range(_ITERATIONS - 1):
        gram = factor.bmm(gram).bmm(factor)
        factor = _polynomial(gram)
        total = factor.bmm(total)
    return torch.bmm(*_on_short_side(total, matrices))


def _polynomial(gram: Tensor) -> Tensor:
    linear, cubic, quintic = _COEFFICIENTS
    result = torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic)
    result.diagonal(dim1=1, dim2=2).add_(linear)
    return result


def _gram(matrices: Tensor) -> Tensor:
    wide = matrices.mT if matrices.shape[1] > matrices.shape[2] else matrices
    return wide.bmm(wide.mT)


def _on_short_side(factors: Tensor, matrices: Tensor) -> tuple[Tensor, Tensor]:
    """Return the operands of Z X, or for tall matrices of X Zᵀ."""
    return (matrices, factors.mT) if matrices.shape[1] > matrices.shape[2] else (factors, matrices)


def _has_exact_products(like: Tensor) -> bool:
    """Whether matrix products keep all bits. With TF32 or bfloat16, R gets negative eigenvalues, which diverge.

    Several flags and environment variables select these formats, so this tries a product. On a GPU that would block,
    and the plain iteration launches fewer kernels there.
    """
    if not like.is_cpu:
        return False
    probe = like.new_full((32, 32), 1 + 2**-12)
    return bool((probe @ probe)[0, 0] > 32)
