"""Snapshots that ranks send and receive in asynchronous gossip."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from lightning_gossip.exchange.asynchronous.agreement import Message
from lightning_gossip.replica.snapshots.anchor import Anchor
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout
from lightning_gossip.transport.header import Header

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class CurrentParameters:
    """Exchanged parameters with their values at the beginning of ``step``, which do not change until the update.

    Attributes:
        step: step of this rank.
        version: number of changes so far, by the end of a step or by an exchange applied between two steps.
        layout: layout of a snapshot.
        tensors: parameters by name.
        anchor: see :mod:`~lightning_gossip.replica.snapshots.anchor`.
    """

    step: int
    version: int
    layout: FlatLayout
    tensors: Mapping[str, Tensor]
    anchor: Anchor


@dataclass(frozen=True)
class Snapshot:
    """A copy of the parameters at the beginning of a step."""

    of: CurrentParameters
    buffer: FlatBuffer

    @property
    def step(self) -> int:
        """Step of the snapshot; see :class:`CurrentParameters`."""
        return self.of.step

    @property
    def payload(self) -> Tensor:
        """Data to send, 1-D, uint8."""
        return self.buffer.storage

    @property
    def fingerprint(self) -> int:
        """Fingerprint of names, shapes, dtypes and anchor."""
        return self.buffer.layout.fingerprint ^ self.of.anchor.fingerprint

    def header(self, message: Message, number: int = 0) -> Header:
        """Return the message header for the snapshot; ``number``: see :class:`~.agreement.Outgoing`."""
        return Header(message, self.step, self.buffer.layout.nbytes, self.fingerprint, number, self.of.version)


@dataclass(frozen=True)
class Received:
    """Snapshot of a partner (1-D, uint8) at the beginning of its step; see :class:`CurrentParameters`."""

    rank: int
    step: int
    version: int
    payload: Tensor


@dataclass(frozen=True)
class Agreed:
    """An exchange to apply: this rank's snapshot and the received ones, in ascending rank."""

    own: Snapshot
    received: tuple[Received, ...]


class Mismatches:
    """Detects partners whose trainable parameters differ from those of ``rank``, and logs a warning once for each."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._partners: set[int] = set()

    def fits(self, partner: int, own: Snapshot, header: Header) -> bool:
        """Whether the partner's snapshot contains the same tensors; both partners get the same result."""
        nbytes = own.buffer.layout.nbytes
        if (header.nbytes, header.layout) == (nbytes, own.fingerprint):
            return True
        if partner not in self._partners:
            self._partners.add(partner)
            log.warning(
                "Rank %d (step %d) and rank %d (step %d) have different trainable parameters or dtypes (%d and %d"
                " bytes). They skip exchanges with each other until these match.",
                *(self._rank, own.step, partner, header.step, nbytes, header.nbytes),
            )
        return False
