"""The bytes of an all-reduce on links, and the header that each member sends to every other one.

The header goes to all, though payloads go to few. So every member sees a mismatch and the others' remarks, and knows
which rank has not begun, when its partner only waits for that one.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent import futures
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple, cast, override

import torch
from torch import Tensor

from lightning_gossip.coordination.stop import POLL
from lightning_gossip.transport.header import Header, SendFailed
from lightning_gossip.transport.link import Link
from lightning_gossip.transport.medium import Medium, Transfer
from lightning_gossip.transport.pairwise.channels import check_header

_FLAG, _MARK = 30, 31  # the first bits of the remarks

Failure = tuple[int, BaseException]
"""The rank that caused a failure, and the error."""


class Failed(Exception):
    """Ends an all-reduce with a ``failure``."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(*failure)
        self.failure = failure


@dataclass
class Remarks:
    """What a rank adds to its header. Once the result is complete, all members have the same remarks.

    Attributes:
        flag: a bit; then whether any member has set it.
        mark: a number of 32 bits; then 0, unless all members have given the same.
    """

    flag: bool = False
    mark: int = 0

    def added_to(self, header: Header) -> Header:
        """Return ``header`` with the remarks in the upper bits of ``extra``."""
        return replace(header, extra=header.extra | self.flag << _FLAG | self.mark << _MARK)

    def take_from(self, arrived: Header) -> Header:
        """Take over the remarks of another member, and return its header without them."""
        if arrived.extra >> _FLAG & 1:
            self.flag = True
        if arrived.extra >> _MARK != self.mark:
            self.mark = 0
        return replace(arrived, extra=arrived.extra % 2**_FLAG)


class _Job(NamedTuple):
    partner: int
    future: Future[None]


class LinkMedium(Medium):
    """The links of one all-reduce. One thread uses it, which may wait; a failure raises :class:`Failed`.

    Args:
        header: must be equal on all ranks. It travels with the first swap.
        remarks: travel with the header, and become those of all members.
        links: the link to every other member.
        given_up: called several times a second with the ranks that are not done; returns a failure to stop waiting.
        spares: whether to ignore the loss of a rank whose payload has arrived.

    Attributes:
        seconds: how long the first swap of payloads with each partner took, once connected.
    """

    def __init__(
        self,
        header: Header,
        remarks: Remarks,
        links: Mapping[int, Link],
        given_up: Callable[[Collection[int]], Failure | None],
        spares: bool = False,
    ) -> None:
        self.seconds: dict[int, float] = {}
        self._header = header
        self._remarks = remarks
        self._remarked = remarks.added_to(header)
        self._links = links
        self._given_up = given_up
        self._spares = spares
        self._greetings: list[_Job] | None = None  # the first job on each link, which carries the header
        self._awaited: list[_Job] = []

    @property
    def waits_for(self) -> int | None:
        """A rank that has failed, else one that has not begun, else one that is not done; None if all are done."""
        if (failure := self._failure()) is not None:
            return failure[0]
        return next(iter(self._pending()), None)

    @override
    def buffer(self, nbytes: int) -> Tensor:
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu")

    @override
    def swap(self, transfers: Sequence[Transfer]) -> None:
        by_partner: dict[int, list[Transfer]] = {}
        for transfer in transfers:
            if transfer.nbytes:
                by_partner.setdefault(transfer.partner, []).append(transfer)
        if self._greetings is None:
            self._greetings = [self._submit(self._greet, rank, by_partner.get(rank, [])) for rank in self._links]
            self._wait([job for job in self._greetings if job.partner in by_partner])
        else:
            self._wait([self._submit(self._swap, *entry) for entry in by_partner.items()])

    def finish(self) -> None:
        """Wait until the headers of all members have arrived."""
        self.swap([])
        self._wait(self._greetings or [])

    def _submit(self, job: Callable[[int, list[Transfer]], None], partner: int, transfers: list[Transfer]) -> _Job:
        return _Job(partner, self._links[partner].submit(partial(job, partner, transfers)))

    def _wait(self, jobs: list[_Job]) -> None:
        self._awaited = jobs
        awaited = [job.future for job in jobs]
        while futures.wait(awaited, POLL, futures.FIRST_EXCEPTION).not_done and not self._failure():
            # a job that was submitted to a closed link never starts
            if failure := self._given_up(self._pending()):
                raise Failed(failure)
        if failure := self._failure():
            raise Failed(failure)

    def _jobs(self) -> list[_Job]:
        return [*(self._greetings or []), *self._awaited]

    def _pending(self) -> list[int]:
        return [job.partner for job in self._jobs() if not job.future.done()]

    def _failure(self) -> Failure | None:
        """Return the failure of the first job that has one. Later jobs on its link only find that closed."""
        for partner, future in self._jobs():
            if future.done() and future.exception() is not None:
                return partner, cast(BaseException, future.exception())
        return None

    # -- in a link's thread -------------------------------------------------------------------------------------

    def _greet(self, partner: int, transfers: list[Transfer]) -> None:
        link = self._links[partner]

        def check(arrived: Header) -> None:
            check_header(self._remarks.take_from(arrived), self._header, link.peer)

        link.send(self._remarked)
        link.expect_header(check)
        if transfers:
            self._swap(partner, transfers)
        else:
            link.swap(None, None)

    def _swap(self, partner: int, transfers: list[Transfer]) -> None:
        began = time.monotonic()
        for transfer in transfers:
            outgoing, incoming = (each if len(each) else None for each in (transfer.outgoing, transfer.incoming))
            try:
                self._links[partner].swap(outgoing, incoming, transfer.pipeline)
            except SendFailed:
                if not self._spares:
                    raise
        self.seconds.setdefault(partner, time.monotonic() - began)
