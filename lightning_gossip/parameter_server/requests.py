"""Requests of a worker to all shards. Each function sends one kind of message."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from torch import Tensor

from lightning_gossip.exchange.flat import FlatBuffer
from lightning_gossip.parameter_server.protocol import (
    Message,
    Position,
    ProtocolError,
    Status,
    as_bytes,
    fields,
    receive_json,
    receive_tensors,
    require,
)
from lightning_gossip.parameter_server.updates import Partition, WorkerUpdate
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.link import Link

Job = Callable[[Link, int], Position]
"""Function that runs in a link's thread with the shard's number."""


def ask(
    link: Link,
    header: Header,
    tensors: Sequence[Tensor] = (),
    nbytes: int = 0,
    layout: int = 0,
    answered_as: Message | None = None,
) -> Position:
    """Send a request to one shard and return the shard's position. Runs in the link's thread.

    Args:
        link: link to the shard.
        header: header of the request.
        tensors: payload of the request.
        nbytes, layout: expected payload of the answer, which the caller receives.
        answered_as: kind of the answer, if it differs from that of the request.

    Raises:
        LinkError: if the answer is invalid.
        RuntimeError: if there is no answer.
    """
    answer = _answer(link, header, tensors)
    expected = (header.kind if answered_as is None else answered_as, header.step, nbytes, layout)
    if (answer.kind, answer.step, answer.nbytes, answer.layout) != expected:
        raise ProtocolError(f"the shard sent an unexpected answer to {header}: {answer}")
    return Position(answer.number, answer.extra)


def ask_for_json(link: Link, header: Header) -> Header:
    """Send a request that is answered by JSON, and return the answer's header. Runs in the link's thread."""
    answer = _answer(link, header, ())
    if (answer.kind, answer.step) != (header.kind, header.step):
        raise ProtocolError(f"the shard sent an unexpected answer to {header}: {answer}")
    return answer


def ping(step: int) -> Job:
    """Show that this worker is alive, and get the shards' positions."""
    return lambda link, shard: ask(link, Header(Message.PING, step, 0))


def of_shards(shards: Collection[int], job: Job, step: int) -> Job:
    """Run ``job`` on ``shards``, and send a ping to the others."""
    alive = ping(step)
    return lambda link, shard: (job if shard in shards else alive)(link, shard)


def bye(step: int) -> Job:
    """Disconnect from the shards."""
    return lambda link, shard: ask(link, Header(Message.BYE, step, 0))


def drop(step: int, worker: int) -> Job:
    """Tell the shards that the run continues without ``worker``."""
    return lambda link, shard: ask(link, Header(Message.DROP, step, 0, number=worker))


def ready(step: int, training: int) -> Job:
    """End the warm-up: all workers may begin."""
    return lambda link, shard: ask(link, Header(Message.READY, step, 0, number=training))


def initialise(partition: Partition, buffer: FlatBuffer, training: int, all_begin: bool) -> Job:
    """Start a training from ``buffer``. If ``all_begin`` is False, the other workers wait for :func:`ready`."""

    def job(link: Link, shard: int) -> Position:
        setup = partition.setups[shard]
        header = Header(Message.INITIALISE, 0, setup.nbytes, setup.fingerprint, training, int(all_begin))
        return ask(link, header, partition.parts(buffer, shard))

    return job


def status(link: Link, shard: int) -> Status:
    """Request the progress of a shard."""
    answer = ask_for_json(link, Header(Message.STATUS, 0, 0))
    return Status(**fields(receive_json(link, answer), {"training": int, "ready": bool, "lead": str}))


def push(update: WorkerUpdate, step: int, training: int, pulls: bool) -> Job:
    """Send an update. If ``pulls``, get the parameters that result from it in the same round trip."""

    def job(link: Link, shard: int) -> Position:
        setup, parts = update.partition.setups[shard], update.delta(shard)
        header = Header(Message.PUSH_PULL if pulls else Message.PUSH, step, setup.nbytes, setup.fingerprint, training)
        if not pulls:
            return ask(link, header, parts)
        position = ask(link, header, parts, setup.nbytes, setup.fingerprint)
        receive_tensors(link, parts)
        return position

    return job


def pull(partition: Partition, step: int, training: int, into: FlatBuffer) -> Job:
    """Copy the parameters to ``into``."""

    def job(link: Link, shard: int) -> Position:
        setup = partition.setups[shard]
        position = ask(link, Header(Message.PULL, step, 0, number=training), (), setup.nbytes, setup.fingerprint)
        receive_tensors(link, partition.parts(into, shard))
        return position

    return job


def hello(link: Link, payload: Tensor) -> float:
    """Register this worker. Return the seconds of silence after which the shard regards it as lost.

    Raises:
        Refused: if the shard rejects this worker.
    """
    link.send(Header(Message.HELLO, 0, payload.numel()), payload)
    answer = link.receive_header()
    link.flush()
    if answer.kind == Message.REFUSED:
        raise Refused(f"it rejected this worker: {receive_json(link, answer)}")
    require(answer.kind == Message.HELLO and answer.nbytes == 0, f"the shard sent an unexpected answer: {answer}")
    return answer.number / 1000


class Refused(RuntimeError):
    """A shard rejected this worker, and gave the reason."""


def _answer(link: Link, header: Header, tensors: Sequence[Tensor]) -> Header:
    link.send(header, *as_bytes(tensors))
    answer = link.receive_header()
    link.flush()
    return answer
