"""Buffers that training changes follow rank 0, as under DDP, which broadcasts them before every forward pass.

**A copy takes them from one moment of rank 0.** So labels stay with their samples, and a sum with its
count. Between two copies, each rank's steps change its own buffers.

Every few steps, rank 0 posts the set (:mod:`.changing_buffers`) in the store. A large set goes over links instead, and
rarely enough to add at most the bytes of rank 0's exchanges, or those of a small set. While no buffer has changed, no
rank reads.

In a synchronous scheme, a rank waits for the post of its own step, so results are reproducible. Otherwise it takes the
latest post after an exchange, unless that is older than its own epoch or the last consensus model. It leaves out the
buffers that every rank computes alike (:mod:`.buffer_history`), so that a counter or a schedule does not jump.
"""

import hashlib
import math
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_gossip.coordination.bulletin import KEPT, LARGEST, Bulletin, Post, Value
from lightning_gossip.exchange.buffer_history import BufferHistory, Summary, layer_of
from lightning_gossip.exchange.changing_buffers import ChangingBuffers
from lightning_gossip.exchange.interface import Exchange, Replica, Scheme
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.replica.checks.health import nonfinite_among
from lightning_gossip.replica.tensors import describe, elements_of
from lightning_gossip.transport.downloads import Downloads

_SHORTEST_INTERVAL = 8
"""Steps between two posts, unless exchanges are rarer."""

_ALIGNMENT = 16
"""Each buffer of a copy begins at a multiple of these bytes, which suits every dtype."""


class _Note(NamedTuple):
    """What rank 0 says of a copy.

    Attributes:
        epoch, barriers: rank 0's epoch, and the number of barriers before the copy.
        names: the set, as far as rank 0 knows it.
        places: the description and the first byte of each buffer in the copy.
        nbytes: the size of the copy.
        history: the :class:`Summary` of the set at the last posts, of which this copy is the last.
        links: for a large set, the result of :meth:`Downloads.offer`.
    """

    epoch: int
    barriers: int
    names: list[str]
    places: dict[str, tuple[str, int]]
    nbytes: int
    history: tuple[Any, ...]
    links: dict[str, str] | None = None


class FollowedBuffers:
    """Posts and copies buffers before the steps of a run.

    Args:
        on_copied: called with the names of the buffers that a copy has written.
    """

    def __init__(
        self,
        scheme: Scheme,
        exchange: Exchange,
        replica: Replica,
        membership: Membership,
        on_copied: Callable[[Collection[str]], None],
    ) -> None:
        self._exchange = exchange
        self._replica = replica
        self._membership = membership
        self._on_copied = on_copied
        self._waits = scheme.synchronous and not scheme.is_adaptive
        period = scheme.as_json().get("period", 1) if self._waits else 1
        self._interval = period * math.ceil(_SHORTEST_INTERVAL / period)
        self._changing = ChangingBuffers(replica.module, membership, in_step=self._waits)
        self._downloads = Downloads(lambda: membership.coordinator, membership.place.connect)
        self._epoch = 0
        self._sent = 0  # by the exchanges, at the last interval
        self._allowed = self._allowed_before = 0  # bytes for each rank's copies so far, and until the last interval
        self._history = self._new_history()
        self._barriers = 0  # a copy from before this barrier is too old
        self._read_after = 0  # the number of exchanges at the last read
        self._last_read: tuple[int, float] | None = None  # the rank and the step of the last post
        self._arriving: tuple[_Note, set[str], Future[Tensor | None]] | None = None

    def _new_history(self) -> BufferHistory:
        return BufferHistory(1 if self._waits else KEPT)

    @cached_property
    def _bulletin(self) -> Bulletin:
        return Bulletin(self._membership.coordinator, self._interval)  # a joining rank may have replaced it until now

    def compare(self) -> None:
        """Before the first step, let the buffers follow in which the ranks differ already; a collective."""
        self._changing.compare()

    def before_step(self, epoch: int) -> None:
        """Bring the buffers up to date for a step in this ``epoch``."""
        step = self._exchange.step
        self._epoch = epoch
        self._changing.begin()
        if step > 0 and step % self._interval == 0:
            self._synchronize(step)
        if self._arriving is not None:
            self._take_download(*self._arriving)

    def expire(self) -> None:
        """Take no copy from before the last barrier, at which the module may have got newer values."""
        self._barriers = self._membership.coordinator.barriers

    def state_dict(self) -> dict[str, Any]:
        """Return what is known of the buffers."""
        return self._changing.state_dict(self._exchange.step) | {"sent": self._sent, "allowed": self._allowed}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`. From an empty one, as on a joining rank, watch the buffers anew."""
        self._changing.load_state_dict(state)
        self._sent = state.get("sent", self._exchange.stats.bytes_sent)
        self._allowed = state.get("allowed", 0)
        self._history = self._new_history()
        self._last_read = self._arriving = None
        self._bulletin.withdraw()
        self._downloads.withdraw(before=math.inf)

    def close(self) -> None:
        """Close the links of large copies."""
        self._downloads.close()

    def _synchronize(self, step: int) -> None:
        membership = self._membership
        membership.stop_pace()
        self._earn()
        buffers = self._changing.update(step, self._can_afford)
        # Ranks learn at different steps that the first member is lost. Only a barrier lets them rely on its successor.
        first, leader = membership.members[0], membership.coordinator.active[0]
        if membership.place.rank in (first, leader):
            self._post(step, buffers)
        if membership.place.rank != leader and self._changing.names:
            self._follow(leader, step, buffers, is_certain=leader == first)

    def _earn(self) -> None:
        """Allow the copies the bytes that the exchanges have sent in this interval, but each those of a small set."""
        sent = self._exchange.stats.bytes_sent
        readers = max(1, len(self._membership.coordinator.active) - 1)
        self._allowed_before = self._allowed
        self._allowed += max(LARGEST, (sent - self._sent) // readers)
        self._sent = sent

    def _can_afford(self, nbytes: int) -> bool:
        """Whether the allowance has passed a further multiple of ``nbytes`` in this interval."""
        return nbytes <= LARGEST or self._allowed // nbytes > self._allowed_before // nbytes

    # -- rank 0 -------------------------------------------------------------------------------------------------------

    def _post(self, step: int, buffers: Mapping[str, Tensor]) -> None:
        """Post the set if that is due. An empty post tells the ranks that wait for it that there is no copy."""
        coordinator = self._membership.coordinator
        readers = [rank for rank in coordinator.active if rank != coordinator.rank]
        places, nbytes = _places_of(buffers)
        self._downloads.withdraw(before=step - KEPT * self._interval)
        if not nbytes or not self._can_afford(nbytes):
            if self._waits:  # other ranks look only now and then, and must find the last copy
                self._bulletin.post(step, None)
            return
        self._history.note(step, buffers)
        contents = hashlib.blake2b(self._history.contents(), digest_size=8).hexdigest()
        history = tuple(self._history.summary())
        note = _Note(self._epoch, coordinator.barriers, sorted(self._changing.names), places, nbytes, history)
        if nbytes <= LARGEST:
            self._bulletin.post(step, note, Value(contents, lambda: _packed(buffers, note).numpy().tobytes()))
        else:
            links = self._downloads.offer(step, _packed(buffers, note), readers)
            self._bulletin.post(step, note._replace(links=links))

    # -- the other ranks ----------------------------------------------------------------------------------------------

    def _follow(self, leader: int, step: int, buffers: Mapping[str, Tensor], is_certain: bool) -> None:
        """Copy the leader's set, or begin to download it, if it differs from this rank's."""
        if not self._waits and _places_of(buffers)[1] <= LARGEST:
            self._history.note(step, buffers)
        post = self._new_post(leader, step if self._waits and is_certain else None)
        if post is None:
            return
        note = _Note(*post.note)
        self._history.note(step, buffers)
        names = self._history.to_copy(Summary(*note.history), buffers)
        if not names or not self._is_usable(note):
            return
        if note.links is None:
            if data := self._bulletin.fetch(post):
                self._write(note, names, torch.frombuffer(bytearray(data), dtype=torch.uint8))
        elif download := self._downloads.download(int(post.step), note.nbytes, note.links):
            self._arriving = note, names, download
            if self._waits:
                coordinator = self._membership.coordinator
                writer = coordinator.process_of(leader)
                coordinator.poll_partner(lambda: download.done() or coordinator.is_lost(*writer) or None)

    def _new_post(self, leader: int, step: int | None) -> Post | None:
        """Return a post with a copy that this rank has not seen; None if there is none, or it is not time to look."""
        if not self._waits:
            if self._arriving is not None or self._exchange.completed == self._read_after:
                return None
            self._read_after = self._exchange.completed
        post = self._bulletin.read(leader, step)
        if post.note is None or (leader, post.step) == self._last_read:
            return None
        self._last_read = leader, post.step
        return post

    def _is_usable(self, note: _Note) -> bool:
        """Whether a copy is recent enough, and has all buffers that this rank knows to change."""
        is_recent = note.epoch >= self._epoch and note.barriers >= self._barriers
        return is_recent and self._changing.names.issubset(note.names)

    def _take_download(self, note: _Note, names: set[str], download: Future[Tensor | None]) -> None:
        """Write a download that has arrived. One that has failed is skipped, and the next offer has a new link."""
        if not download.done():
            return
        self._arriving = None
        packed = None if download.exception() else download.result()
        if packed is not None and self._is_usable(note):
            self._write(note, names, packed)

    def _write(self, note: _Note, names: set[str], packed: Tensor) -> None:
        """Write these buffers of a copy, unless that brings NaN. A layer with another shape keeps all of its own."""
        present = dict(self._replica.module.named_buffers())
        named = elements_of(present, names & present.keys())
        unlike = {layer_of(name) for name, own in named.items() if describe(own) != note.places[name][0]}
        unlike.update(map(layer_of, names - named.keys()))
        buffers = {name: own for name, own in named.items() if layer_of(name) not in unlike}
        values = _views(packed, buffers, note)
        with_nan = {name: buffers[name] for name in nonfinite_among(values, may_be_infinite=values)}
        if len(nonfinite_among(with_nan, may_be_infinite=with_nan)) < len(with_nan):
            return
        with torch.inference_mode():  # a validation may have assigned an inference tensor
            for name, own in buffers.items():
                own.copy_(values[name])
        self._history.note_copied(buffers)
        self._on_copied(buffers)


def _places_of(buffers: Mapping[str, Tensor]) -> tuple[dict[str, tuple[str, int]], int]:
    places = {}
    nbytes = 0
    for name, buffer in buffers.items():
        places[name] = describe(buffer), nbytes
        nbytes += _ALIGNMENT * math.ceil(buffer.nbytes / _ALIGNMENT)
    return places, nbytes


def _views(packed: Tensor, buffers: Mapping[str, Tensor], note: _Note) -> dict[str, Tensor]:
    """Return the parts of a copy, with the shapes and dtypes of ``buffers``."""
    views = {}
    for name, like in buffers.items():
        _, start = note.places[name]
        views[name] = packed[start : start + like.nbytes].view(like.dtype).view(like.shape)
    return views


def _packed(buffers: Mapping[str, Tensor], note: _Note) -> Tensor:
    packed = torch.zeros(note.nbytes, dtype=torch.uint8, device="cpu")
    for name, view in _views(packed, buffers, note).items():
        view.copy_(buffers[name])
    return packed
