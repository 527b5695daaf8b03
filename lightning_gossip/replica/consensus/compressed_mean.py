"""The consensus model with compression: c + Σ w_i quantize(θ_i − c), for reference weights c that all ranks have.

Two ranks send each other their differences. Of more ranks, each sums one part and sends the rounded sum to all, so that
the bytes of a rank do not grow with their number; signs go from each to all. All ranks compute the result from the
same bytes, in the same order and without fused operations. So it is equal bit for bit, also on different devices.

On nodes with several ranks, each node's mean is rounded once more, and only that leaves the node. Signs would not
survive another rounding, so those of each rank cross once to each other node.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import groupby, islice
from operator import attrgetter

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.select import finer_codec
from lightning_gossip.coordination.collectives import all_to_all, group_size, start_all_gather, two_levels
from lightning_gossip.coordination.two_levels import Average
from lightning_gossip.replica.consensus.mean import Message, average_, for_collective, messages, no_squares, squares_to
from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.snapshots.host_copies import overlapped, to_device, to_host
from lightning_gossip.replica.tensors import sample, wide

MESSAGE = 2**20
"""Number of elements that are rounded at a time."""

_TOGETHER = 4
"""Number of messages in a collective, before each of which the host waits for the device."""

_UNDER_WAY = 2
"""Number of collectives that run while a rank rounds for the next one."""

_LEAST = 2048
"""Number of elements from which a tensor is rounded."""

_FINER_ABOVE = 1 / 8
"""Distance from the reference, relative to a tensor's norm, above which it gets the finer codec."""

_EXACT_ABOVE = 2
"""The same distance above which it is sent as it is."""

WIRE, FINER, EXACT = range(3)
"""How a tensor travels: in the run's codec, in a finer one (8 bits instead of 4), or as it is."""


def precisions(tensors: Mapping[str, Tensor], reference: Mapping[str, Tensor], codec: Codec | None) -> dict[str, int]:
    """Return for each tensor the narrowest way to send it that changes it by no more than about 1 % of its norm.

    Rounding changes a difference by about 10 % with 4 bits, and by 0.6 % or less with the other dtypes. The reference
    may be far away: an anchor is as old as the last consensus model, and a callback may have loaded other weights.
    Small tensors, such as biases, are sent as they are, which costs little. Signs make no such promise: they
    add one more round to the global parameters, on a link on which anything wider would take too long.
    """
    found = dict.fromkeys(tensors, EXACT)
    starts: dict[str, Tensor] = {}

    def note(name: str, values: Tensor) -> None:
        starts[name] = values.to(torch.float64, copy=True)

    def decide(name: str, has_finer: bool, values: Tensor) -> None:
        own = values.double()
        start = starts[name]
        distance = float((own - start).norm())
        norm = float(own.norm())
        if distance <= _EXACT_ABOVE * norm:
            found[name] = FINER if has_finer and distance > _FINER_ABOVE * norm else WIRE

    if codec is None:
        return found
    known = {name: t for name, t in tensors.items() if name in reference and reference[name].shape == t.shape}
    rounded = [name for name, t in known.items() if t.numel() >= _LEAST and codec.applies_to(t.dtype)]
    with overlapped():
        for name in rounded:
            to_host(sample(reference[name]), partial(note, name))
        for name in rounded:
            to_host(sample(tensors[name]), partial(decide, name, finer_codec(codec) != codec))
    return found


@torch.no_grad()
def average_differences(
    own: Mapping[str, Tensor],
    reference: Mapping[str, Tensor],
    codec: Codec,
    weights: Sequence[float] | None,
    out: Mapping[str, Tensor],
) -> Tensor:
    """Do what :func:`~.mean.average` does, with rounded differences to ``reference``; a collective."""
    ranks = group_size()
    device = next((tensor.device for tensor in own.values()), HOST)  # of all messages, which are sent together
    unit = math.lcm(_LEAST, codec.frame_size)
    everything = list(messages(own, max(1, MESSAGE // codec.frame_size) * codec.frame_size, codec.block_size))
    to_all = ranks == 2 or codec.error_feedback
    shares = weights or [1 / ranks] * ranks
    levels = two_levels()
    parts = ranks if levels is None else levels.parts
    results: list[tuple[Tensor, Tensor]] = []  # of each message: its squares, and the range of its mean differences

    def read(message: Message) -> tuple[Tensor, Tensor]:
        return message.read(own, device), message.read(reference, device, wide(message.dtype))

    def round_one(message: Message) -> Tensor:
        message.size += -message.size % (unit if codec.error_feedback else parts * unit)
        return _rounded(torch.sub(*read(message)), codec)

    def post(some: list[Message]) -> Callable[[], None]:
        rounded = list(map(round_one, some))
        sizes = list(map(len, rounded))
        sent = for_collective(torch.cat(rounded))
        like = rounded[0].new_empty(0, dtype=wide(some[0].dtype))
        return partial(receive, some, sizes, send(sent, partial(_rounded_sum, like=like, codec=codec)))

    def send(sent: Tensor, average: Average) -> Callable[[], Tensor]:
        if levels is None:
            return start_all_gather(sent if to_all else average(all_to_all(sent), shares))
        received = levels.gather(sent) if to_all else levels.mean(sent, shares, average)
        return lambda: received

    def receive(some: list[Message], sizes: list[int], wait: Callable[[], Tensor]) -> None:
        for message, rows in zip(some, wait().view(ranks if to_all else 1, -1).split(sizes, dim=1), strict=True):
            like = torch.empty(0, dtype=wide(message.dtype), device=device)
            moves = _sum(rows, shares, like, codec) if to_all else _opened(rows[0], like, codec)
            # read again, and only after decoding: the messages under way would fill the device
            values, start = read(message)
            extremes = no_squares()
            to_host(torch.stack(torch.aminmax(moves)), extremes.copy_)
            mean = moves.add_(start).to(message.dtype)
            results.append((squares_to(values, mean), extremes))
            message.write(mean, out)
            del moves, values, start, mean  # before the next message is decoded

    under_way: deque[Callable[[], None]] = deque()
    with overlapped():
        for _, of_dtype in groupby(everything, attrgetter("dtype")):
            while some := list(islice(of_dtype, _TOGETHER)):
                under_way.append(post(some))
                if len(under_way) > _UNDER_WAY:
                    under_way.popleft()()
        for rest in under_way:
            rest()
    total = no_squares()
    for message, (squares, extremes) in zip(everything, results, strict=True):
        if not extremes.isfinite().all():  # on all ranks: infinite parameters have no difference, and float16 overflows
            values = read(message)[0]
            squares.copy_(average_(values, weights))
            message.write(values, out)
        total += squares
    return total


def _rounded(values: Tensor, codec: Codec) -> Tensor:
    """Return the payload (1-D, uint8) of ``values``, which are whole frames."""
    return codec.encode(values.view(-1, codec.frame_size)).view(-1)


def _opened(rounded: Tensor, like: Tensor, codec: Codec) -> Tensor:
    """Return the values in a result of :func:`_rounded`, with the dtype and device of ``like``."""
    [rounded] = to_device([rounded], like.device)
    values = like.new_empty(len(rounded) // codec.nbytes(), codec.frame_size)
    codec.decode_into(rounded.view(len(values), -1), values)
    return values.view(-1)


def _rounded_sum(rows: Tensor, weights: Sequence[float], like: Tensor, codec: Codec) -> Tensor:
    return for_collective(_rounded(_sum(rows, weights, like, codec), codec))


def _sum(rows: Iterable[Tensor], weights: Sequence[float], like: Tensor, codec: Codec) -> Tensor:
    terms = (_opened(row, like, codec).mul_(weight) for row, weight in zip(rows, weights, strict=True))
    total = next(terms)
    for term in terms:
        total += term
    return total
