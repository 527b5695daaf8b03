"""Transfer of a donor's state to a joining rank, as a file over a link."""

from __future__ import annotations

import io
import math
import pickle
import zlib
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.distributed import Store
from torch.utils._pytree import tree_map_only

from lightning_gossip.membership.barrier import Process
from lightning_gossip.membership.elastic.coordinator import ElasticCoordinator
from lightning_gossip.membership.plain_data import UNREADABLE, pack, unpack
from lightning_gossip.transport.header import Header, Kind, LinkError
from lightning_gossip.transport.link import Link, gloo_device

_PIECE = 64 * 2**20
"""Size in bytes of the pieces in which a state is sent."""


class TornState(LinkError):
    """The received state does not match its checksum."""


def check_travels(name: str, state: dict[str, Any]) -> None:
    """Raise if ``state`` cannot be sent to a joining rank.

    Raises:
        ValueError: with ``name``, the function that returned the state, and the allowed types.
    """
    try:
        unpack(pack(state), device="cpu")
    except UNREADABLE as error:
        raise ValueError(
            f"`{name}` must return tensors, numbers, strings and containers of them, as `torch.load(weights_only=True)`"
            f" accepts them. It returned a {type(state).__name__} with another object: {error}"
        ) from error


def donor_link(store: Store, donor: int, rank: int, incarnation: int, timeout: timedelta) -> Link:
    """Return the donor's end of the link on which it sends its state to a new process of rank ``rank``."""
    return Link(store, gloo_device(), f"donor{donor}", f"joining{rank}.{incarnation}", timeout)


def serve(link: Link, step: int, state: Callable[[], dict[str, Any]]) -> Future[None]:
    """Send a state, in the link's thread; the link closes once the joining rank has it.

    Args:
        link: of :func:`donor_link`.
        step: of the donor's exchange.
        state: returns tensors, and objects that :func:`torch.load` accepts with ``weights_only``; called in that
            thread.
    """

    def send() -> None:
        payload = _packed(state())
        link.send(Header(Kind.STATE, step, payload.nbytes, _checksum(payload)), *payload.split(_PIECE))
        link.flush()
        link.receive_header()  # the link must stay open until the joining rank has the state

    future = link.submit(send)
    link.finish()
    return future


class StateTransfer:
    """Transfer of states from members to joining ranks: a copy between two steps, which is sent during training.

    Args:
        coordinator: of this rank.
        store: of the run, on a connection that no other call blocks.
    """

    def __init__(self, coordinator: ElasticCoordinator, store: Store) -> None:
        self._coordinator = coordinator
        self._store = store
        self._links: list[Link] = []

    def serve(self, joining: tuple[int, int], step: int, state: dict[str, Any]) -> None:
        """Send ``state``, as it is now, to the joining process ``joining``: its rank and incarnation."""
        copied = [tree_map_only(Tensor, _on_host, state)]  # popped, so that it is not kept beside its bytes
        link = donor_link(self._store, self._coordinator.rank, *joining, self._coordinator.timeout)
        self._links = [link, *(before for before in self._links if not before.has_ended)]
        serve(link, step, copied.pop).add_done_callback(lambda _: copied.clear())

    def fetch(self, donor: Process) -> dict[str, Any] | None:
        """Return the state that ``donor`` sends to this process; see :func:`state_of`."""
        return state_of(donor, self._coordinator, self._store)

    def close(self) -> None:
        """Cancel the transfers in progress."""
        for link in self._links:
            link.close()
        self._links.clear()


def state_of(donor: Process, coordinator: ElasticCoordinator, store: Store) -> dict[str, Any] | None:
    """Return the state that ``donor`` sends to this process, with its tensors on the CPU.

    Args:
        donor: the member that has admitted this process.
        coordinator: of this process.
        store: of the run, on a connection that no other call blocks.

    Returns:
        The state; None if the donor is lost, or the state arrived incomplete.

    Raises:
        RunStopped: if the run ends.
        pickle.UnpicklingError, AttributeError: if it holds objects that :func:`torch.load` refuses with
        ``weights_only``.
    """
    own_end = f"joining{coordinator.rank}.{coordinator.incarnation}"
    link = Link(store, gloo_device(), own_end, f"donor{donor.rank}", coordinator.timeout)
    try:
        future = _fetch(link)
        lost = partial(coordinator.is_lost, *donor)
        done = coordinator.poll(lambda: True if future.done() else False if lost() else None, math.inf, longest=0.002)
        failure = future.exception() if done else None
        if isinstance(failure, (pickle.UnpicklingError, AttributeError)):
            raise failure
        return future.result() if done and failure is None else None
    finally:
        link.close()


def _fetch(link: Link) -> Future[dict[str, Any]]:
    """Receive a state; the future raises ``TornState`` or ``LinkError`` if it arrives incomplete."""

    def receive() -> dict[str, Any]:
        header = link.receive_header()
        if header.kind != Kind.STATE:
            raise LinkError(f"{link.peer} sent {header}, not the state of a rank")
        file = io.BytesIO(bytes(header.nbytes))  # receives in place: a file made afterwards would be another copy
        payload = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
        for piece in payload.split(_PIECE):
            link.receive(piece)
        if _checksum(payload) != header.layout:
            raise TornState(f"the state that {link.peer} sent, {header.nbytes:,} bytes, did not arrive whole")
        link.send(Header(Kind.STATE, header.step, 0))
        link.flush()
        return _unpacked(file)

    return link.submit(receive)


def _on_host(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", copy=True)


def _packed(state: dict[str, Any]) -> Tensor:
    return torch.frombuffer(pack(state), dtype=torch.uint8)


def _unpacked(file: io.BytesIO) -> dict[str, Any]:
    state: dict[str, Any] = unpack(file, device="cpu")
    return state


def _checksum(payload: Tensor) -> int:
    return zlib.crc32(payload.numpy().data)
