"""The bytes of an all-reduce within a node: ranks read each other's buffers in anonymous shared memory.

In place of a large payload, a link carries its address. The partner answers whether it could read the payload, and only
one that it could not read follows on the link. So nothing changes for a rank without shared memory, or on another host.
These messages also order the accesses to the memory: the answer comes after the partner's copy.

A rank writes only to its own buffers. If it is killed, its memory lasts while another rank maps it.
"""

import logging
import mmap
import os
import secrets
import weakref
from collections.abc import Sequence
from dataclasses import replace
from typing import override

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.coordination.traffic import OF_PROCESS
from lightning_gossip.host import systems
from lightning_gossip.transport.medium import Medium, Transfer
from lightning_gossip.transport.pairwise import shared_memory
from lightning_gossip.transport.pairwise.shared_memory import ADDRESS_BYTES, Address
from lightning_gossip.transport.pinned_memory import lock

log = logging.getLogger(__name__)

LEAST_BYTES = 2**19
"""The size from which a payload is offered. A smaller one crosses a link sooner than the two messages about it."""

_START = mmap.PAGESIZE  # the first page holds the token


class NodeMemory:
    """The buffers of this process that others can read, and the buffers of others that it has mapped."""

    def __init__(self) -> None:
        self._own: dict[Address, int] = {}  # where each buffer begins in this process
        self._mapped: dict[Address, Tensor | None] = {}  # None if it is out of reach

    @property
    def has_buffers(self) -> bool:
        """Whether a result of :meth:`buffer` is in use."""
        return bool(self._own)

    def buffer(self, nbytes: int, device: torch.device) -> Tensor | None:
        """Return memory (1-D, uint8) that others can read, pinned if ``device`` is a GPU.

        None if it would be too small to be offered, or if the system has no such memory for this process.
        """
        if nbytes < LEAST_BYTES or not systems.LINUX:
            return None
        try:
            memory, address = _create(nbytes)
        except OSError as error:
            log.info("cannot create shared memory (%s): rounds use links, also within this node", error)
            return None
        owner = np.frombuffer(memory, dtype=np.uint8, offset=_START)
        self._own[address] = owner.ctypes.data
        weakref.finalize(owner, _release, self._own, address)
        if device.type != "cpu":
            lock(torch.frombuffer(memory, dtype=torch.uint8, offset=_START), device, owner)
        return torch.from_numpy(owner)

    def offer(self, payload: Tensor) -> Tensor:
        """Return the message with which another process finds ``payload``; that of no address if it is not shared."""
        found, offset = Address(), 0
        for address, begin in self._own.copy().items():
            if 0 <= payload.data_ptr() - begin < address.slot_bytes:
                found, offset = address, payload.data_ptr() - begin
        return torch.cat([found.to_tensor(), torch.tensor([offset], device="cpu").view(torch.uint8)])

    def find(self, offer: Tensor, nbytes: int) -> Tensor | None:
        """Return the payload of another process's :meth:`offer`, which must not be changed; None if out of reach."""
        address = Address.from_tensor(offer[:ADDRESS_BYTES])
        offset = int(offer[ADDRESS_BYTES:].view(torch.int64))
        if not address.pid or not 0 <= offset <= address.slot_bytes - nbytes:
            return None
        if address not in self._mapped:
            # a new buffer usually replaces one, whose memory would last as long as it is mapped here
            self._mapped = {known: each for known, each in self._mapped.items() if _map(known) is not None}
            self._mapped[address] = _map(address)
        memory = self._mapped[address]
        return None if memory is None else memory[offset : offset + nbytes]

    def close(self) -> None:
        """Release the others' buffers."""
        self._mapped = {}


class SharedMedium(Medium):
    """Reads what it can in the ``memory`` of the node, and leaves the rest to ``links``."""

    def __init__(self, memory: NodeMemory, links: Medium) -> None:
        self._memory = memory
        self._links = links

    @override
    def buffer(self, nbytes: int) -> Tensor:
        return self._links.buffer(nbytes)

    @override
    def swap(self, transfers: Sequence[Transfer]) -> None:
        found = self._find(transfers)
        for transfer, payload in found.items():
            if payload is not None:
                np.copyto(transfer.incoming.numpy(), payload.numpy())  # torch would start its threads beside training
                transfer.pipeline.after_receive(slice(0, len(payload)))
        self._send_the_rest(transfers, found)

    @override
    def read(self, transfers: Sequence[Transfer]) -> list[Tensor]:
        found = self._find(transfers)
        self._send_the_rest(transfers, found)
        shared = {transfer: payload for transfer, payload in found.items() if payload is not None}
        return [shared.get(transfer, transfer.incoming) for transfer in transfers]

    def _find(self, transfers: Sequence[Transfer]) -> dict[Transfer, Tensor | None]:
        """Trade the addresses of large payloads, and return the partner's payload for each of these transfers."""
        large = [transfer for transfer in transfers if transfer.nbytes >= LEAST_BYTES]
        for transfer in large:
            transfer.pipeline.before_send(len(transfer.outgoing))
        offers = self._trade({transfer: self._memory.offer(transfer.outgoing) for transfer in large})
        return {transfer: self._memory.find(offer, len(transfer.incoming)) for transfer, offer in offers.items()}

    def _send_the_rest(self, transfers: Sequence[Transfer], found: dict[Transfer, Tensor | None]) -> None:
        """Tell the partners what this rank has found, and send what they have not."""
        answers = {t: torch.tensor([each is not None], dtype=torch.uint8, device="cpu") for t, each in found.items()}
        were_found = self._trade(answers)
        rest = []
        for transfer in transfers:
            sent = len(transfer.outgoing) if were_found.get(transfer) else 0
            received = len(transfer.incoming) if answers.get(transfer) else 0
            OF_PROCESS.add(sent, received)
            rest.append(replace(transfer, outgoing=transfer.outgoing[sent:], incoming=transfer.incoming[received:]))
        self._links.swap(rest)

    def _trade(self, messages: dict[Transfer, Tensor]) -> dict[Transfer, Tensor]:
        """Send a message about each transfer, and return the partner's, which has the same size."""
        arrived = {transfer: torch.empty_like(message) for transfer, message in messages.items()}
        if messages:
            self._links.swap([Transfer(each.partner, messages[each], arrived[each]) for each in messages])
        return arrived


def _create(nbytes: int) -> tuple[mmap.mmap, Address]:
    descriptor = shared_memory.memfd_create(shared_memory.MEMFD_NAME)
    try:
        os.ftruncate(descriptor, _START + nbytes)
        memory = mmap.mmap(descriptor, _START + nbytes, trackfd=False)
    except OSError:
        os.close(descriptor)
        raise
    address = Address(os.getpid(), descriptor, secrets.randbits(63), nbytes)
    memory[:8] = address.token.to_bytes(8)
    return memory, address


def _release(own: dict[Address, int], address: Address) -> None:
    del own[address]
    os.close(address.descriptor)


def _map(address: Address) -> Tensor | None:
    """Return the buffer at ``address``; None if its owner has released it, or this process cannot access it."""
    try:
        with address.open(_START + address.slot_bytes) as file:
            memory = mmap.mmap(file.fileno(), 0, trackfd=False)
    except OSError:
        return None
    if int.from_bytes(memory[:8]) != address.token:
        return None
    return torch.frombuffer(memory, dtype=torch.uint8, offset=_START)
