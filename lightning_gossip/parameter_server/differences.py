"""Compression of pushes and pulls (``wire_dtype``), with error feedback in both directions, after arXiv:1910.10929.

A sender encodes the difference between its values and a reference, and advances the reference by what the receiver
decodes. So the rounding error is part of the next difference. The reference of a push is the worker's base parameters
(:mod:`.worker.updates`), and that of a pull is the link's :class:`Mirror`. A shard does not know where tensors end, so
a quantization block can span two of them.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_gossip.compression.cast import Cast
from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.select import codec_for
from lightning_gossip.parameter_server.messages import PAYLOADS, ask
from lightning_gossip.parameter_server.protocol import DTYPES, EXACT, Answer, Message, Setup
from lightning_gossip.replica.snapshots.chunks import CPU_CHUNK
from lightning_gossip.replica.tensors import wide
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.link import Link


class Difference:
    """An encoded difference of one shard's parameters. All arguments of its methods have a 1-D tensor per segment.

    Attributes:
        payload: the frames of each segment.
    """

    def __init__(self, setup: Setup) -> None:
        codec = codec_for(setup.wire_dtype)
        dtypes = [DTYPES[name] for name in setup.dtypes]
        self._codecs = [codec if codec is not None and codec.applies_to(dtype) else Cast(dtype) for dtype in dtypes]
        self.payload = [
            torch.empty(-(-numel // each.frame_size), each.nbytes(), dtype=torch.uint8, device="cpu")
            for each, numel in zip(self._codecs, setup.numels, strict=True)
        ]

    def encode(self, values: Sequence[Tensor], reference: Sequence[Tensor], advanced: Sequence[Tensor]) -> None:
        """Encode ``values - reference``, and write the reference plus the decoded result to ``advanced``."""
        for codec, payload, (frames, scratch), (new, old, out) in self._chunks(values, reference, advanced):
            difference = torch.sub(new, old, out=frames.view(-1)[: len(new)])
            frames.view(-1)[len(new) :].zero_()
            codec.encode_into(frames, payload, scratch)
            codec.decode_into(payload, frames)
            torch.add(old, difference, out=out)

    def decode(self, into: Sequence[Tensor]) -> None:
        """Write the difference to ``into``."""
        for codec, payload, (frames, _), (out,) in self._chunks(into):
            codec.decode_into(payload, frames)
            out.copy_(frames.view(-1)[: len(out)])

    def add_to(self, values: Sequence[Tensor], alpha: float) -> None:
        """Add ``alpha`` times the difference to ``values``."""
        for codec, payload, (frames, _), (out,) in self._chunks(values):
            codec.decode_into(payload, frames)
            out.add_(frames.view(-1)[: len(out)], alpha=alpha)

    def advance(self, reference: Sequence[Tensor], copy: Sequence[Tensor]) -> None:
        """Add the difference to ``reference``, bit for bit as its sender did, and write the result to ``copy`` too."""
        for codec, payload, (frames, _), (old, out) in self._chunks(reference, copy):
            codec.decode_into(payload, frames)
            out.copy_(old.add_(frames.view(-1)[: len(old)]))

    def _chunks(self, *buffers: Sequence[Tensor]) -> Iterator[tuple[Codec, Tensor, Tensor, list[Tensor]]]:
        """Yield for each chunk its codec, its payload, room for its frames twice, and its part of each buffer."""
        for codec, payload, *flats in zip(self._codecs, self.payload, *buffers, strict=True):
            size, count = codec.frame_size, CPU_CHUNK // codec.frame_size
            room = payload.new_empty(2, min(count, len(payload)), size, dtype=wide(flats[0].dtype))
            for first in range(0, len(payload), count):
                part = payload[first : first + count]
                yield codec, part, room[:, : len(part)], [flat[first * size : (first + count) * size] for flat in flats]


class Coded(NamedTuple):
    """What a worker passes with a compressed request: the update of a push, and the buffers for a pull."""

    update: Difference | None
    into: Sequence[Tensor]


class Mirror:
    """A copy of the shard's parameters as one worker last received them. Worker and shard each keep the same bits.

    A compressed pull is the difference from this copy. The copy is discarded when the link is replaced or the server is
    initialised again, and the next pull is then uncompressed. So after a lost answer, a join or a resume, the two sides
    need not agree on which parameters the worker has.
    """

    def __init__(self, setup: Setup) -> None:
        self.difference = Difference(setup)
        self._setup = setup
        self._values = setup.allocate()
        self._training: int | None = None

    def ask(self, link: Link, header: Header, value: Any) -> Answer:
        """On a worker, do what :func:`~.messages.ask` does. ``value`` is :class:`Coded` for a compressed request."""
        sent = into = value
        if header.kind in EXACT:
            sent = None if value.update is None else value.update.payload
            into = value.into
        request = partial(ask, link, self._setup, header, sent)
        if PAYLOADS[header.kind][1] == "parameters":
            return self.pull(header, into, request)
        answer = request()
        if header.kind == Message.INITIALISE:
            self._reset(header, into)
        return answer

    def pull(self, header: Header, into: Sequence[Tensor], request: Callable[[Sequence[Tensor]], Answer]) -> Answer:
        """On a worker, call ``request`` with the buffers for the answer, and write the parameters to ``into``."""
        if self._is_reference(header):
            answer = request(self.difference.payload)
            self.difference.advance(self._values, into)
        else:
            answer = request(into)
            self._reset(header, into)
        return answer

    def received(self, header: Header, value: Any, buffer: Sequence[Tensor]) -> Any:
        """On a shard, decode a compressed push into ``buffer`` and return it. Other payloads are returned unchanged."""
        if header.kind == Message.INITIALISE:
            self._reset(header, value)
        elif header.kind in (Message.CODED_PUSH, Message.CODED_PUSH_PULL):
            self.difference.decode(buffer)
        return buffer if header.kind in EXACT else value

    def answer(self, header: Header, parameters: Sequence[Tensor]) -> Sequence[Tensor]:
        """On a shard, return the payload with which it answers a pull. ``parameters`` may change afterwards."""
        if not self._is_reference(header):
            self._reset(header, parameters)
            return self._values
        self.difference.encode(parameters, self._values, self._values)
        return self.difference.payload

    def _is_reference(self, header: Header) -> bool:
        return header.kind in EXACT and header.number == self._training

    def _reset(self, header: Header, parameters: Sequence[Tensor]) -> None:
        for own, part in zip(self._values, parameters, strict=True):
            own.copy_(part)
        self._training = header.number
