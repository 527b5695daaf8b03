"""The exact mean of tensors over all ranks, and the distance to it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor

from lightning_gossip.membership.collectives import all_reduce_, broadcast_, collective_device, group_rank, group_size
from lightning_gossip.replica.consensus.messages import messages
from lightning_gossip.replica.snapshots.pieces import HOST, Pieces, piece_size, ranges
from lightning_gossip.replica.tensors import elements, has_mean, wide
from lightning_gossip.rules.mixing import is_finite

MESSAGE = 2**22
"""Number of elements in a collective; limits the memory on the device."""


@torch.no_grad()
def average(own: Mapping[str, Tensor], weights: Sequence[float] | None, out: Mapping[str, Tensor]) -> Tensor:
    """Write the mean over ranks of ``own`` to ``out``, which is contiguous and may be on another device; a collective.

    For ``weights`` and the result, see :func:`average_`.
    """
    squares = torch.zeros(2, dtype=torch.float64)
    for message in messages(own, MESSAGE):
        device = own[message.parts[0][0]].device
        flat = message.read(own, collective_device() if device == HOST else device)
        squares += average_(flat, weights)
        message.write(flat, out)
    return squares


@torch.no_grad()
def average_(flat: Tensor, weights: Sequence[float] | None = None) -> Tensor:
    """Replace ``flat`` (1-D, of a dtype that has a mean) by the mean over ranks; a collective.

    Computed as x_0 − mean(x_0 − x_i) in float32 or wider, so that elements that are equal on all ranks, including
    infinite ones and −0, stay unchanged.

    Args:
        flat: this rank's values.
        weights: of the ranks, with the sum 1; None for equal ones.

    Returns:
        ‖x_i − x̄‖² of this rank and ‖x̄‖², shape (2,), float64.
    """
    squares, size = torch.zeros(2, dtype=torch.float64), min(MESSAGE, flat.numel())
    buffers = flat.new_empty(size), flat.new_empty(size, dtype=wide(flat.dtype))
    for message in flat.split(MESSAGE):
        firsts, offsets = (buffer[: message.numel()] for buffer in buffers)
        _sum_offsets(message, firsts, offsets, weights)
        for own, first, offset in _pieces(message, firsts, offsets):
            # CUDA would multiply by the reciprocal of a Python number, and get other bits than a CPU
            shift = offset if weights else offset.div_(offset.new_full((), group_size()))
            mean = torch.sub(first.to(offset.dtype), shift, out=offset).to(own.dtype)
            squares += squares_to(own, mean)
            own.copy_(mean)
    return squares


def _sum_offsets(own: Tensor, firsts: Tensor, offsets: Tensor, weights: Sequence[float] | None) -> None:
    """Write x_0 to ``firsts``, and Σ_i w_i (x_0 − x_i) to ``offsets``; w_i is 1 without weights."""

    def offsets_of(rank: int, of_first: Tensor, of_rank: Tensor) -> None:
        for first, other, offset in _pieces(of_first, of_rank, offsets):
            _difference(first, other, offset)
        if weights:
            offsets.mul_(weights[rank])

    received = firsts.copy_(own).view(torch.uint8)
    if group_size() != 2:
        broadcast_(received)
        offsets_of(group_rank(), firsts, own)
        all_reduce_(_real(offsets))
        return
    # a pair needs only one transfer: the sum of its bytes modulo 256, less a rank's own, is the other's
    all_reduce_(received)
    received.sub_(own.view(torch.uint8))
    if group_rank() == 0:
        offsets_of(1, own, firsts)
        firsts.copy_(own)
    else:
        offsets_of(1, firsts, own)


@torch.no_grad()
def take_first_(flat: Tensor) -> None:
    """Replace ``flat`` (1-D, any dtype, any device) by rank 0's, sent as bytes; a collective."""
    for message in flat.split(MESSAGE):
        sent = message.to(collective_device())
        broadcast_(sent.view(torch.uint8))
        message.copy_(sent)


@torch.no_grad()
def squares_to(flat: Tensor, consensus: Tensor) -> Tensor:
    """Return ‖x_i − x̃‖² and ‖x̃‖², shape (2,), float64, of ``flat`` and ``consensus``, which have the same shape."""
    squares = torch.zeros(2, dtype=torch.float64)
    for own, mean in _pieces_on_device(flat, consensus):
        norms = [torch.linalg.vector_norm(_real(x).double()) for x in (_difference(own, mean), mean)]
        squares += torch.stack(norms).cpu() ** 2
    return squares


def norm_of(tensor: Tensor) -> float:
    """Return ‖x‖ in float64; 0 if the tensor has no norm."""
    own = elements(tensor)
    if own is None or not has_mean(own):
        return 0.0
    return float(sum(torch.linalg.vector_norm(_real(x).double()) ** 2 for (x,) in _pieces_on_device(own))) ** 0.5


def same(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors of the same shape and dtype are equal bit for bit, including NaN."""
    word = {1: torch.uint8, 2: torch.int16, 4: torch.int32}.get(one.dtype.itemsize, torch.int64)
    return all(torch.equal(x.view(word), y.view(word)) for x, y in _pieces_on_device(one, other))


def _difference(one: Tensor, other: Tensor, out: Tensor | None = None) -> Tensor:
    """Return one − other in float32 or wider, which is 0 for equal infinities, too."""
    one, other = one.to(wide(one.dtype)), other.to(wide(other.dtype))
    difference = torch.sub(one, other, out=out)
    # a mask costs a CPU many times as much as the subtraction
    return difference if is_finite(difference) else difference.masked_fill_(one == other, 0)


def _pieces(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    return zip(*(tensor.split(piece_size(tensors[0].device)) for tensor in tensors), strict=True)


def _pieces_on_device(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yield contiguous 1-D pieces of tensors of the same shape on the device of the first one, for reading."""
    pieces = Pieces(tensors[0].device)
    for where in ranges(tensors[0].numel(), pieces.device):
        yield tuple(pieces.read(tensor, where).contiguous() for tensor in tensors)


def _real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor
