"""Mixing rules: pure functions that update a replica with received snapshots.

A rule gets the choices of all ranks, and returns the transfers of one rank and a weight for each received snapshot:

    θ_i(t+1) = θ_i(t) + u_i(t) − Σ_{k ∈ receive_from} w_k (s_i − s_k)
"""

import cmath
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_gossip.rules.graphs import Choices, choosers_of, chosen_by
from lightning_gossip.rules.moves import Move
from lightning_gossip.rules.stretches import Stretch, stretches, strided

CHUNK = 2**17
"""Number of elements processed at a time; a few copies of them fit into a core's cache."""


@dataclass(frozen=True, slots=True)
class Transfers:
    """The ranks to which a rank sends its snapshot and from which it receives theirs, each ascending."""

    send_to: tuple[int, ...]
    receive_from: tuple[int, ...]

    def __bool__(self) -> bool:
        return bool(self.send_to or self.receive_from)


class MixingRule(ABC):
    """Base class for how far a replica moves towards its gossip partners. Pass an instance as ``mixing``.

    With the snapshots s, replica i subtracts Σ_k w_k (s_i − s_k) from its weights. The mean of the replicas is
    preserved if both partners of each pair use the same weight.
    """

    @abstractmethod
    def weights(self, step: int, rank: int, partners: Sequence[int]) -> Sequence[float]:
        """Return the weight w_k of each partner. It must be a pure function, and is also called at start-up.

        Args:
            step: the step at which the exchange began, counted from 1 and restored from checkpoints. In asynchronous
                gossip it is the larger of the partners' steps, so both see the same one.
            rank: global rank of this replica.
            partners: global ranks whose snapshots have arrived, in ascending order; at least one.
        """

    def transfers(self, choices: Choices, rank: int) -> Transfers:
        """Return the transfers of ``rank``, given the choices of all ranks; by default, both ways with each partner."""
        partners = tuple(sorted({*chosen_by(choices, rank), *choosers_of(choices, rank)}))
        return Transfers(send_to=partners, receive_from=partners)


def checked_weights(rule: MixingRule, step: int, rank: int, partners: Sequence[int]) -> list[float]:
    """Return the result of :meth:`MixingRule.weights`.

    Raises:
        ValueError: if it is not one finite number for each partner.
    """
    returned = rule.weights(step, rank, partners)
    try:
        weights = list(map(float, returned))
    except TypeError, ValueError:
        weights = []
    if len(weights) != len(partners) or not all(map(math.isfinite, weights)):
        raise ValueError(
            f"`{type(rule).__name__}.weights` must return a list with one finite number for each of the partners"
            f" {list(partners)}; at step {step} on rank {rank} it returned {returned!r}"
        )
    return weights


class UniformMixing(MixingRule):
    """A rule whose weight depends only on the number of partners."""

    def weights(self, step: int, rank: int, partners: Sequence[int]) -> Sequence[float]:
        """Return :meth:`weight` for each partner."""
        return [self.weight(len(partners))] * len(partners)

    def weight(self, received: int) -> float:
        """Return the weight of the summed difference to ``received`` partners; the default gives the mean of all."""
        return 1.0 / (received + 1)


@dataclass(frozen=True, slots=True)
class ElasticMixing(UniformMixing):
    """Elastic gossip (Pramod 2018, arXiv:1812.02407): symmetric, so the mean of the replicas does not change.

    θ_i ← θ_i + u_i − α Σ_{k ∈ K_i} (s_i − s_k), where K_i contains the rank that i chose and the ranks that chose i.
    """

    alpha: float

    def weight(self, received: int) -> float:
        """Return α, for any number of partners."""
        return self.alpha


class PullMixing(UniformMixing):
    """Gossiping SGD, pull (Jin et al. 2016, arXiv:1611.04581): θ_i ← θ_i + u_i − ½ (s_i − s_k), k chosen by i."""

    def transfers(self, choices: Choices, rank: int) -> Transfers:
        """Return transfers from the chosen rank, and to the ranks that chose this one."""
        return Transfers(send_to=choosers_of(choices, rank), receive_from=chosen_by(choices, rank))


class PushMixing(UniformMixing):
    """Gossiping SGD, push (Jin et al. 2016): θ_i ← θ_i + u_i − 1/(c+1) Σ_{k ∈ C} (s_i − s_k), C chose i, |C| = c."""

    def transfers(self, choices: Choices, rank: int) -> Transfers:
        """Return transfers to the chosen rank, and from the ranks that chose this one."""
        return Transfers(send_to=chosen_by(choices, rank), receive_from=choosers_of(choices, rank))


class Chunk(NamedTuple):
    """Some elements of the parameters and of the snapshots, few enough to stay in the cache while they are mixed.

    Attributes:
        stretch: where the elements lie in the parameters and in the snapshots.
        theta: the parameters' elements, with the shapes of the stretch. Mixing changes them in place.
        own: the same elements of this rank's snapshot, in one tensor.
        theirs: those of each partner's snapshot, in ascending rank, so that a replay of the sum is exact.
        scratch: room for the difference, with the shape of ``own``. Differences are computed and summed in its dtype.
    """

    stretch: Stretch
    theta: list[Tensor]
    own: Tensor
    theirs: Iterable[Tensor]
    scratch: Tensor


Absorb = Callable[[Stretch, Tensor, float], None]
"""Is told that the parameters in a stretch have moved by a flat tensor times a factor."""


@torch.no_grad()
def subtract_differences(
    chunks: Iterable[Chunk], alpha: float, move: Move, absorb: Absorb | None = None, is_checked: bool = False
) -> bool:
    """Apply the mixing formula, on any device and for any codec.

        θ −= α · Σ_k (own − theirs_k)

    Args:
        is_checked: whether the snapshots are known to be finite. If not, each chunk is checked in the cache.

    Returns:
        Whether all differences were finite. If not, the chunks before the first such difference have changed, and the
        caller must call :func:`roll_back`.
    """
    for stretch, theta, own, theirs, scratch in chunks:
        own_minus_theirs = sum_of_differences(own, theirs, out=scratch)
        if not (is_checked or is_finite(own_minus_theirs)):
            return False
        move.subtract(stretch.batch, theta, stretch.views(own_minus_theirs), alpha=alpha)
        if absorb is not None:
            absorb(stretch, own_minus_theirs.view(-1), -alpha)
    return True


def roll_back(chunks: Iterable[Chunk], alpha: float, move: Move, absorb: Absorb | None = None) -> None:
    """Undo a :func:`subtract_differences` that has failed, except for rounding. ``chunks`` are the same ones again."""
    subtract_differences(chunks, -alpha, move, absorb)  # it stops at the same chunk


def chunks_of(
    targets: Mapping[Any, Tensor],
    cut: Sequence[Stretch],
    own: Tensor,
    received: Sequence[Tensor],
    scratch: Tensor,
    read: Callable[[Tensor, slice], Tensor] = Tensor.__getitem__,
) -> Iterator[Chunk]:
    """Yield the chunks of parameters and of flat snapshots.

    The last targets come first, because the optimizer has just left them in the cache. The first layers are then in the
    cache for the next forward pass.

    Args:
        targets: tensors of one dtype.
        cut: their stretches.
        own: this rank's snapshot, 1-D, in the wire dtype: the earlier values of the targets in one flat tensor.
        received: the partners' snapshots, with the shape and dtype of ``own``, in ascending rank. At least one.
        scratch: a 1-D buffer with the dtype of the differences.
        read: returns a range of a snapshot on the device of ``scratch``.
    """
    for stretch in reversed(cut):
        fits = stretch.numel <= scratch.numel()  # a tensor that is not contiguous stays whole
        out = scratch[: stretch.numel] if fits else scratch.new_empty(stretch.numel)
        mine = read(own, stretch.where)
        theirs = (read(snapshot, stretch.where) for snapshot in received)  # one at a time
        yield Chunk(stretch, stretch.of(targets), mine, theirs, out)


def mix(
    targets: Sequence[Tensor], own: Tensor, received: Sequence[Tensor], weight: float, scratch: Tensor | None = None
) -> bool:
    """Mix flat snapshots into ``targets``. If a difference is not finite, undo that and return False.

    Chunks have the size of ``scratch``; see :func:`chunks_of`. Without it, one chunk has all elements.
    """
    if scratch is None:
        scratch = targets[0].new_empty(own.numel(), dtype=torch.promote_types(targets[0].dtype, own.dtype))
    by_index = dict(enumerate(targets))
    cut = stretches(by_index, scratch.numel(), uncut=strided(by_index))
    is_mixed = subtract_differences(chunks_of(by_index, cut, own, received, scratch), weight, Move())
    if not is_mixed:
        roll_back(chunks_of(by_index, cut, own, received, scratch), weight, Move())
    return is_mixed


def is_finite(tensor: Tensor) -> bool:
    """Whether no element is NaN or infinite.

    It computes the sum first, which is much faster than a check of each element, and is not finite if an element is
    not. Each element is checked only if the sum is not finite, because a sum may also overflow.
    """
    if not (tensor.dtype.is_floating_point or tensor.dtype.is_complex):
        return True
    return cmath.isfinite(tensor.sum().item()) or bool(torch.isfinite(tensor).all())


def sum_of_differences(own: Tensor, received: Iterable[Tensor], out: Tensor) -> Tensor:
    """Write Σ_k (own − received_k) to ``out``, computed and summed in its dtype and in the given order."""
    wide = own.to(out.dtype)
    snapshots = iter(received)
    torch.sub(wide, next(snapshots), out=out)
    for snapshot in snapshots:
        out += wide - snapshot  # rounded before it is added, so that the partner computes exactly the negative
    return out
