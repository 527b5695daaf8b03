"""Messages between workers and shards. Every field of a received message is checked, and nothing is unpickled.

A worker sends a request, and the shard answers with a header of the same kind. A link has one request at a time. In a
request, ``step`` is the worker's step counter, ``number`` is the number of the training (the shard counts its
initialisations), and ``nbytes`` and ``layout`` describe the payload. In a push, ``extra`` is the number of steps that
it contains. In an answer, ``number`` is the shard's version (its number of updates so far), and ``extra`` is the number
of these updates that other workers made.

**Worker numbers.** A process that starts with the run has its rank as its number. If the run continues without lost
workers, a new process can take over the rank of a lost one. It gets another number, so that messages about the lost
process do not affect it: ranks × (number of the log entry that admitted it) + rank. All workers know these numbers
because they read the same log of members. A lower number means an earlier start, so the leader of the workers is the
first of the members.

==================================  ===================================================================================
event                               action of the shard
==================================  ===================================================================================
HELLO of an initial process         accepts it; rejects it if a later process of this rank is known
HELLO of a later process of a rank  accepts it, and drops the earlier process even if no DROP has arrived
HELLO that resumes an earlier link  closes that link, and answers in ``extra`` how many of its requests were carried
                                    out, so that none is repeated. Rejects it if one of them was invalid
HELLO of a dropped number           rejects it with the reason
DROP                                ignores this number and earlier ones of its rank from now on. Their pushes stay.
                                    Later processes of the rank are not affected, even if the message arrives late
DROP of an unknown number           the same: the process was lost between its admission and its HELLO
DROP by a dropped worker            closes its link
PUSH by a dropped worker            closes its link and changes nothing: the process may have been suspended
the leader is dropped               the lowest remaining number starts trainings and ends the warm-up
BYE, or the link breaks             continues for the other workers
all remaining workers are gone      ends if one of them sent BYE, because the training is over. If all links broke, a
                                    process that has a lost donor's state may still join: waits for it until the timeout
==================================  ===================================================================================

A joining worker gets its donor's step counter and the number of the training. It does not initialise the shard and has
no warm-up of its own. It sends HELLO, waits until this training has started and its warm-up is over, and sends PULL.
Its first push contains only its own updates since then. If it is the only remaining worker, it ends the warm-up itself.

====================================  =================================================================================
a worker is lost                      its updates on the server
====================================  =================================================================================
before its first push, or on joining  none
during a push                         its part on each shard that received this part completely
after a push                          that push. The next process of its rank pulls it and counts it as another worker's
====================================  =================================================================================
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, Literal, NamedTuple, get_args

import torch
from torch import Tensor

from lightning_gossip.compression.select import CODECS
from lightning_gossip.parameter_server.optimizers import ServerOptimizer
from lightning_gossip.transport.header import LinkError

_ENTRIES = 32
"""Number of bits for the number of an entry in the log of members."""

ARRIVALS = "downpour/arrivals"
"""Key in a shard's store: number of requested links. Request n leaves the name of its end at ``arrival_key(n)``."""

SHARD = "shard"
"""Name of the shard's end of a link."""

Reduction = Literal["sum", "mean"]
REDUCTIONS: tuple[Reduction, ...] = get_args(Reduction)

DTYPES: Mapping[str, torch.dtype] = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128)
}


class Message(IntEnum):
    """Kinds of requests, with their payload in parentheses, and of answers."""

    HELLO = 16
    """First message on a link (JSON: the worker's number and :class:`Setup`). The answer has the shard's timeout in
    ms."""

    REFUSED = 17
    """Answer to a HELLO that was rejected (text: the reason)."""

    INITIALISE = 18
    """Start a training (parameters). Only the leader may send it: worker 0, or the lowest number that is not dropped.
    ``extra`` is 1 if the other workers may begin at once."""

    LOAD = 19
    """Start a training from a checkpoint (JSON, then :attr:`TENSORS`). Only the leader may send it."""

    TENSORS = 20
    """Second part of LOAD and of the answer to SAVE (parameters, then optimizer state)."""

    READY = 21
    """End the warm-up. Only the leader may send it."""

    STATUS = 22
    """Request the :class:`Status`; the answer is JSON."""

    PUSH = 23
    """Apply an update (parameters)."""

    PULL = 24
    """Request the shard's parameters."""

    PUSH_PULL = 25
    """Apply an update (parameters), then return the shard's parameters."""

    PING = 26
    """Show that the worker is alive; the answer has the shard's version."""

    SAVE = 27
    """Request the shard's state; the answer is JSON, then TENSORS."""

    BYE = 28
    """Last message on a link."""

    DROP = 30
    """Drop the worker ``number``: the run has lost it and continues. Allowed only with :attr:`Setup.survives`."""

    CODED_PUSH = 31
    CODED_PULL = 32
    CODED_PUSH_PULL = 33

    PAUSE = 34
    """The worker has trained until now, and begins to wait for the others. Sent only with ``reduction="mean"``."""

    RESUME = 35
    """The worker's wait has ended, or it begins its first step. Sent only with ``reduction="mean"``."""

    ASSIGN = 36
    """Replace elements by those that a script has edited (parameters, with NaN for the others)."""

    DUPLEX = 37
    """Return the shard's parameters while an update arrives (parameters), then apply it (:mod:`.duplex`). The answer's
    header comes last, with JSON: the update's weight, and the number of other updates during the transfer."""

    CODED_DUPLEX = 38


EXACT: Mapping[int, Message] = {
    Message.CODED_PUSH: Message.PUSH,
    Message.CODED_PULL: Message.PULL,
    Message.CODED_PUSH_PULL: Message.PUSH_PULL,
    Message.CODED_DUPLEX: Message.DUPLEX,
}
"""Maps each compressed request (:mod:`.differences`) to the uncompressed request with the same effect."""


class ProtocolError(LinkError):
    """A received message is invalid. It has changed nothing, and its link is closed."""


class Answer(NamedTuple):
    """A shard's answer to a request.

    Attributes:
        version: number of updates so far, including a push that is being answered.
        others: number of these updates that other workers made.
        value: the payload of the answer, if it has one.
        nbytes: the size of the payload that was received.
        missed: number of the ``others`` that came too late for the parameters in this answer.
    """

    version: int
    others: int
    value: Any = None
    nbytes: int = 0
    missed: int = 0


@dataclass(frozen=True)
class Setup:
    """Configuration that all workers and one shard must have in common.

    Attributes:
        workers: number of ranks.
        shard, shards: number of this shard, and number of all shards.
        dtypes, numels: data type and size of the shard's part of each segment of the flat parameters.
        layout: fingerprint of all flat parameters.
        optimizer: optimizer that the shard runs; None adds the updates.
        survives: whether the run continues without lost workers.
        averaged: for each segment, the number of last elements whose changes the shard averages over the workers,
            without its optimizer; empty if the model has none.
        reduction: whether the shard sums the updates, or weights them (:mod:`~lightning_gossip.rules.push_shares`).
        wire_dtype: name of the codec of compressed requests; None if there are none.
    """

    workers: int
    shard: int
    shards: int
    dtypes: tuple[str, ...]
    numels: tuple[int, ...]
    layout: int
    optimizer: ServerOptimizer | None = None
    survives: bool = False
    averaged: tuple[int, ...] = ()
    reduction: Reduction = "sum"
    wire_dtype: str | None = None

    @property
    def nbytes(self) -> int:
        """Size in bytes of a payload with parameters."""
        return sum(n * DTYPES[dtype].itemsize for dtype, n in zip(self.dtypes, self.numels, strict=True))

    @property
    def fingerprint(self) -> int:
        """Fingerprint of a payload with parameters, for headers."""
        described = f"{self.layout} {self.shard}/{self.shards} {self.dtypes} {self.numels}"
        return int.from_bytes(hashlib.blake2b(described.encode(), digest_size=7).digest(), "big")

    @property
    def held(self) -> Setup:
        """This configuration with the dtypes in which the shard holds its state; 16 bits would lose a small update."""
        if self.reduction == "sum":
            return self
        return replace(self, dtypes=tuple("float32" if DTYPES[name].itemsize < 4 else name for name in self.dtypes))

    @property
    def serves_duplex(self) -> bool:
        """Whether the shard accepts :attr:`Message.DUPLEX`. A sum keeps the order of the paper."""
        return self.reduction == "mean" and self.optimizer is None

    def has(self, worker: int) -> bool:
        """Return whether ``worker`` is a valid worker number."""
        return 0 <= worker < (self.workers << _ENTRIES if self.survives else self.workers)

    def name_of(self, worker: int) -> str:
        """Return the name of a worker for messages."""
        name = f"worker {worker % self.workers}"
        return name if worker < self.workers else f"{name} (number {worker})"

    def allocate(self) -> list[Tensor]:
        """Return uninitialised buffers for the parameters: a 1-D tensor per segment."""
        pairs = zip(self.dtypes, self.numels, strict=True)
        return [torch.empty(numel, dtype=DTYPES[dtype], device="cpu") for dtype, numel in pairs]

    def allocate_state(self) -> list[dict[str, Tensor]]:
        """Return uninitialised buffers for the optimizer's state: tensors by name, per segment."""
        pairs = zip(self.dtypes, self.numels, strict=True)
        states = [self.optimizer.state_tensors(DTYPES[dtype], n) if self.optimizer else {} for dtype, n in pairs]
        return [{k: torch.empty(shape, dtype=dtype, device="cpu") for k, (dtype, shape) in s.items()} for s in states]

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form, which :meth:`from_json` reads."""
        optimizer = None if self.optimizer is None else [self.optimizer.path, dict(self.optimizer.keywords)]
        lists = {name: list(value) for name, value in vars(self).items() if isinstance(value, tuple)}
        return vars(self) | lists | {"optimizer": optimizer}

    @classmethod
    def from_json(cls, value: Any) -> Setup:
        """Check and read a received configuration.

        Raises:
            ProtocolError: if it is invalid.
        """
        types = {"workers": int, "shard": int, "shards": int, "dtypes": list, "numels": list, "layout": int}
        rule = {"optimizer": object, "survives": bool, "averaged": list, "reduction": str, "wire_dtype": object}
        data = fields(value, {**types, **rule})
        dtypes = data["dtypes"]
        numels = data["numels"]
        optimizer = data["optimizer"]
        require(1 <= data["workers"] <= 1 << 20, "invalid number of workers")
        require(0 <= data["shard"] < data["shards"] <= 1 << 16, "invalid number of shards")
        require(0 <= data["layout"] < 1 << 63, "invalid layout")
        require(data["reduction"] in REDUCTIONS, "invalid reduction")
        require(data["wire_dtype"] in (None, *CODECS), "invalid wire_dtype")
        known = all(type(dtype) is str and dtype in DTYPES for dtype in dtypes)
        require(known and len(set(dtypes)) == len(dtypes) == len(numels), "invalid dtypes")
        require(all(type(numel) is int and 0 <= numel < 1 << 48 for numel in numels), "invalid sizes")
        averaged = tuple(data["averaged"])
        within = all(type(n) is int and 0 <= n <= numel for n, numel in zip(averaged, numels, strict=False))
        require(within and len(averaged) in (0, len(numels)), "invalid numbers of averaged elements")
        made = None
        if optimizer is not None:
            pair = isinstance(optimizer, list) and [type(part) for part in optimizer] == [str, dict]
            require(pair, "the optimizer is not an import path with keywords")
            try:
                made = ServerOptimizer(*optimizer)
            except ValueError as error:
                raise ProtocolError(str(error)) from None
        partition = data["shard"], data["shards"], tuple(dtypes), tuple(numels), data["layout"]
        return cls(data["workers"], *partition, made, data["survives"], averaged, data["reduction"], data["wire_dtype"])


@dataclass(frozen=True)
class Status:
    """Progress of a shard.

    Attributes:
        training: number of initialisations so far.
        ready: whether workers other than the leader may begin.
        lead: ``"absent"``, ``"present"`` or ``"gone"``, for the leader (worker 0, or the lowest number not dropped).
    """

    training: int
    ready: bool
    lead: str

    @classmethod
    def from_json(cls, value: Any) -> Status:
        """Check and read a received status; raises as :func:`fields`."""
        return cls(**fields(value, {"training": int, "ready": bool, "lead": str}))


def arrival_key(number: int) -> str:
    """Return the key at which the peer of link request ``number`` leaves the name of its end."""
    return f"downpour/arrival/{number}"


def require(condition: bool, otherwise: str) -> None:
    """Raise :class:`ProtocolError` with the reason ``otherwise`` if ``condition`` is false."""
    if not condition:
        raise ProtocolError(otherwise)


def fields(value: Any, types: Mapping[str, type]) -> dict[str, Any]:
    """Return ``value`` if it is a dict with exactly these keys and types.

    Raises:
        ProtocolError: if it is not.
    """
    require(isinstance(value, dict) and value.keys() == types.keys(), f"expected the fields {', '.join(types)}")
    for name, expected in types.items():
        require(expected is object or type(value[name]) is expected, f"'{name}' is not of type {expected.__name__}")
    return dict(value)
