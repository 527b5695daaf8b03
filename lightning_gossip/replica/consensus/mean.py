"""The mean of a tensor over all ranks, and the distance to it."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from lightning_gossip.membership.collectives import all_reduce_, broadcast_, group_rank, group_size
from lightning_gossip.replica.tensors import wide
from lightning_gossip.rules.mixing import CHUNK, is_finite

MESSAGE = 2**22
"""Number of elements in a collective; limits the memory for sums in a wider dtype."""


@torch.no_grad()
def average_(flat: Tensor) -> Tensor:
    """Replace ``flat`` (1-D, of a dtype that has a mean) by the mean over ranks; a collective.

    Computed as x_0 − mean(x_0 − x_i) in float32 or wider, so that elements that are equal on all ranks, including
    infinite ones and −0, stay unchanged.

    Returns:
        ‖x_i − x̄‖² of this rank and ‖x̄‖², shape (2,), float64.
    """
    squares, size = torch.zeros(2, dtype=torch.float64), min(MESSAGE, flat.numel())
    buffers = flat.new_empty(size), flat.new_empty(size, dtype=wide(flat.dtype))
    for message in flat.split(MESSAGE):
        firsts, offsets = (buffer[: message.numel()] for buffer in buffers)
        _sum_offsets(message, firsts, offsets)
        for own, first, offset in _pieces(message, firsts, offsets):
            mean = torch.sub(first.to(offset.dtype), offset.div_(group_size()), out=offset).to(own.dtype)
            squares += squares_to(own, mean)
            own.copy_(mean)
    return squares


def _sum_offsets(own: Tensor, firsts: Tensor, offsets: Tensor) -> None:
    """Write x_0 to ``firsts``, and Σ_i (x_0 − x_i) to ``offsets``."""
    received = firsts.copy_(own).view(torch.uint8)
    if group_size() != 2:
        broadcast_(received)
        all_reduce_(_real(_difference(firsts, own, offsets)))
        return
    # a pair needs only one transfer: the sum of its bytes modulo 256, less a rank's own, is the other's
    all_reduce_(received)
    received.sub_(own.view(torch.uint8))
    if group_rank() == 0:
        _difference(own, firsts, offsets)
        firsts.copy_(own)
    else:
        _difference(firsts, own, offsets)


@torch.no_grad()
def take_first_(flat: Tensor) -> None:
    """Replace ``flat`` (1-D, any dtype) by rank 0's, sent as bytes; a collective."""
    for message in flat.split(MESSAGE):
        broadcast_(message.view(torch.uint8))


@torch.no_grad()
def squares_to(flat: Tensor, consensus: Tensor) -> Tensor:
    """Return ‖x_i − x̃‖² and ‖x̃‖², shape (2,), float64, of ``flat`` and ``consensus`` (both 1-D)."""
    squares = torch.zeros(2, dtype=torch.float64)
    for own, mean in _pieces(_real(flat), _real(consensus)):
        norms = [torch.linalg.vector_norm(x.double()) for x in (_difference(own, mean), mean)]
        squares += torch.stack(norms).cpu() ** 2
    return squares


def _difference(one: Tensor, other: Tensor, out: Tensor | None = None) -> Tensor:
    """Return one − other in float32 or wider, which is 0 for equal infinities, too."""
    one, other = one.to(wide(one.dtype)), other.to(wide(other.dtype))
    difference = torch.sub(one, other, out=out)
    # a mask costs a CPU many times as much as the subtraction
    return difference if is_finite(difference) else difference.masked_fill_(one == other, 0)


def _pieces(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    size = CHUNK if tensors[0].device.type == "cpu" else MESSAGE
    return zip(*(tensor.split(size) for tensor in tensors), strict=True)


def _real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor
