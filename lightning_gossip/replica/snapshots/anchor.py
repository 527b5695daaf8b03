"""Values that all replicas have in common, from which snapshots of 4 bits are measured (``wire_dtype="int4"``).

A snapshot is s_i = c + blocks(θ_i − c), with the same anchor c on all ranks, bit for bit. It cancels in differences of
snapshots, so only the blocks are sent. Replicas are far closer to c than to zero, and so the blocks' scales are small.

===============================  =======================================================================================
event, on all ranks              anchor from now on
===============================  =======================================================================================
a parameter is first exchanged   its value at that time, which is still the same on all ranks
the consensus model is built     the consensus model
rank 0's values replace all      these values
a checkpoint is loaded           as saved; none if the checkpoint has none, until the consensus model is built next
a rank joins                     the donor's
===============================  =======================================================================================

Without an anchor, snapshots have 8 bits. No exchange begins while the consensus model is built, so partners have the
same anchor. Headers contain its fingerprint, because replicas that started from different values would never approach
each other.
"""

import hashlib
import logging
from collections.abc import Collection, Mapping
from copy import copy
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.select import INT8, WireDtype, codec_for, name_of
from lightning_gossip.replica.snapshots.chunks import HOST, copies_on
from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.replica.snapshots.flat_state import FlatState, separate
from lightning_gossip.replica.snapshots.segments import FlatValues
from lightning_gossip.replica.tensors import are_finite, digests, is_unchanged

log = logging.getLogger(__name__)

WITHOUT_ANCHOR = INT8
"""Codec of snapshots without an anchor."""

OLD = 100
"""Rounds after which an anchor is old: the replicas have moved so far from it that rounding costs accuracy."""


@dataclass(frozen=True, eq=False)
class Anchor:
    """An anchor by the parameters' names, or none."""

    tensors: Mapping[str, Tensor] = field(default_factory=dict)

    @cached_property
    def fingerprint(self) -> int:
        """A hash of the values; 0 for none."""
        if not self.tensors:
            return 0
        hashes = b"".join(value for _, value in sorted(digests(self.tensors).items()))
        return int.from_bytes(hashlib.blake2b(hashes, digest_size=7).digest(), "big")

    def on_host(self) -> dict[str, Tensor]:
        """Return the values in host memory. They never change, so those that are there need no copy."""
        on_device = {name: c for name, c in self.tensors.items() if not c.is_cpu}
        return separate(self.tensors) | copies_on(HOST, on_device)


class CurrentAnchor:
    """The anchor for the next snapshot of a replica. There is none unless the codec needs one.

    Args:
        wire_dtype: dtype of snapshots.
    """

    def __init__(self, wire_dtype: WireDtype) -> None:
        self._codec = codec_for(wire_dtype)
        self.used = self._codec is not None and self._codec.needs_anchor
        self._home = HOST
        self._tracked: Mapping[str, Tensor] | None = None  # parameters that all have an anchor
        self._set(FlatState(self._codec))
        self._name = name_of(wire_dtype)
        self._is_known = True  # False after a resume without an anchor: the replicas have no values in common
        self._rounds = 0  # since the anchor was renewed

    @property
    def codec(self) -> Codec | None:
        """Codec of the next snapshot."""
        return self._codec if self._is_known else WITHOUT_ANCHOR

    def flat(self, layout: FlatLayout) -> FlatValues | None:
        """Return the anchor for a snapshot in ``layout``; None without an anchor."""
        return self._state.flat(layout) if self._state else None

    def track_new(self, exchanged: Mapping[str, Tensor]) -> None:
        """Add the parameters of ``exchanged`` that are new or have a new shape, with their current values."""
        if self.used and self._is_known and not is_unchanged(exchanged, self._tracked):
            new = {name: p for name, p in exchanged.items() if self._shapes.get(name) != p.shape}
            if new:
                state = copy(self._state)  # an exchange in flight keeps its anchor
                state.add_copies(new)
                self._set(state)
            self._tracked = exchanged

    def note_round(self, rank: int) -> None:
        """Count a round of this rank; rank 0 warns when the anchor is old."""
        self._rounds += 1
        if rank == 0 and self.used and self._is_known and self._rounds == OLD:
            log.warning(
                "`wire_dtype=%r`: there were %d rounds without a consensus model, so rounding errors grow. Validate"
                " or save at least every 30 rounds, or set `wire_dtype='int8'`.",
                self._name,
                OLD,
            )

    def renew(self, parameters: Mapping[str, Tensor], exchanged: Collection[str]) -> None:
        """Use the current values of the ``exchanged`` parameters, the same on all ranks, if they are finite."""
        if not self.used:
            return
        new = {name: p for name, p in parameters.items() if name in exchanged}
        if are_finite(new.values()):
            self._set_to(new)
            self._is_known = True
            self._rounds = 0

    def reset(self) -> None:
        """Forget the anchor: the parameters are about to be replaced by the same values on all ranks."""
        self._set_to({})
        self._is_known = True
        self._rounds = 0

    def keep_on(self, device: torch.device) -> None:
        """Keep the anchor in the memory of ``device`` from now on."""
        self._home = device
        state = copy(self._state)
        state.keep_on(device)
        self._set(state)

    def state_dict(self) -> dict[str, Tensor] | None:
        """Return the anchor's values in host memory; None without an anchor."""
        return self.value.on_host() if self.used and self._is_known else None

    def load_state_dict(self, state: Mapping[str, Any] | None, parameters: Mapping[str, Tensor]) -> None:
        """Continue with the anchor of :meth:`state_dict`, or without one.

        Args:
            state: saved state; None if the checkpoint has no anchor.
            parameters: parameters of this replica, by name.
        """
        self.reset()
        if self.used:
            self._is_known = state is not None
            present = {name: c for name, c in (state or {}).items() if name in parameters}
            self._set_to({name: c.to(parameters[name].dtype) for name, c in present.items()})

    def _set_to(self, tensors: Mapping[str, Tensor]) -> None:
        state = FlatState(self._codec, self._home)
        state.add_copies(tensors)
        self._set(state)

    def _set(self, state: FlatState) -> None:
        self._state = state
        self._tracked = None
        self._shapes = {name: c.shape for name, c in state.items()}
        self.value = Anchor(state)
