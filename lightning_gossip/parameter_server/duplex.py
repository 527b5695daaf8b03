"""A push and a pull that cross on a link, so that the round trip takes as long as one transfer.

1. The worker announces its update d. The shard reads its parameters θ̃.
2. d and θ̃ travel at the same time.
3. The shard applies d once it has all of it, with the weight s. It answers with s.
4. The worker takes θ̃ + s d as the result of its pull.

That result lacks the pushes of other workers that arrived during the transfer. The next pull brings them. Only a shard
that averages without an optimizer serves such a request, because one number then tells the effect of a push.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.parameter_server.differences import Difference, Mirror
from lightning_gossip.parameter_server.messages import as_bytes, check_size, receive_answer
from lightning_gossip.parameter_server.protocol import EXACT, Answer, Setup, fields, require
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.link import Link


class Duplex:
    """One end of the duplex requests on one link. The first one allocates memory for the second direction.

    Args:
        link: the link.
        setup: the configuration of the shard.
        mirror: that of the link; None without a codec.
    """

    def __init__(self, link: Link, setup: Setup, mirror: Mirror | None) -> None:
        self._link = link
        self._setup = setup
        self._mirror = mirror

    @cached_property
    def _parameters(self) -> list[Tensor]:
        return self._setup.allocate()

    @cached_property
    def _coded_update(self) -> Difference:
        return Difference(self._setup)

    def ask(self, header: Header, value: Any) -> Answer:
        """On a worker, do what :func:`~.messages.ask` does for a PUSH_PULL. The answer's value is the weight s.

        The update stays intact until the shard has applied it, so that the request can be repeated on another link.
        """
        if self._mirror is None:
            answer = self._round_trip(header, value, self._parameters)
            for update, pulled in zip(value, self._parameters, strict=True):
                torch.add(pulled, update, alpha=answer.value, out=update)
        else:
            answer = self._mirror.pull(header, value.into, partial(self._round_trip, header, value.update.payload))
            value.update.add_to(value.into, answer.value)
        return answer

    def receive(self, header: Header, read: Callable[[Sequence[Tensor]], Answer], into: Sequence[Tensor]) -> Answer:
        """On a shard, start to send its parameters, and wait for the update.

        Args:
            header: the request.
            read: copies the shard's parameters to its argument, and returns their version.
            into: receives the update.

        Returns:
            The result of ``read``.

        Raises:
            ProtocolError: if the request does not suit the shard.
        """
        suits = self._setup.serves_duplex and (header.kind in EXACT) == (self._mirror is not None)
        require(suits, f"a duplex request that does not suit this shard: {header}")
        incoming = into if self._mirror is None else self._coded_update.payload
        check_size(header, as_bytes(incoming), self._setup.fingerprint)
        if self._mirror is None:
            position = read(self._parameters)
            self._cross(self._parameters, incoming)
        else:
            position = read(into)
            self._cross(self._mirror.answer(header, into), incoming)
            self._coded_update.decode(into)
        return position

    def _round_trip(self, header: Header, update: Sequence[Tensor], into: Sequence[Tensor]) -> Answer:
        nbytes = sum(part.nbytes for part in update)
        self._link.send(replace(header, nbytes=nbytes, layout=self._setup.fingerprint))
        self._cross(update, into)
        answer = receive_answer(self._link, self._setup, header, None)
        result = fields(answer.value, {"share": float, "missed": int})
        require(0 < result["share"] <= 1 and 0 <= result["missed"] <= answer.others, f"invalid answer {result}")
        return answer._replace(value=result["share"], missed=result["missed"], nbytes=sum(p.nbytes for p in into))

    def _cross(self, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> None:
        for sent, received in zip(as_bytes(outgoing), as_bytes(incoming), strict=True):
            self._link.send_and_receive(sent, received)
