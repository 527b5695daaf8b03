"""Large values that one rank offers, and that others download over links, in chunks and beside their training.

The offering rank never waits. It keeps a link to each other process, whose thread answers requests for the last values.
"""

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import cached_property, partial
from itertools import count
from typing import Any

import torch
from torch import Tensor
from torch.distributed import PrefixStore, Store

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.transport.header import Header, Kind, LinkError
from lightning_gossip.transport.link import FOR_EVER, Link, link_device

_CHUNK = 16 * 2**20

_KEPT = 3
"""The most values on offer at once."""


class Downloads:
    """One rank's end of the offers and the downloads of a run.

    Args:
        coordinator: returns this rank's coordinator, which a joining rank may replace before its first step.
        connect: returns a new connection to the run's store.
    """

    def __init__(self, coordinator: Callable[[], Coordinator], connect: Callable[[], Store]) -> None:
        self._coordinator = coordinator
        self._connect = connect
        self._offered: dict[int, Tensor] = {}  # by step; replaced and never changed, because links' threads read it
        self._serving: dict[str, tuple[str, Link]] = {}  # the name of each link and the link, by the reading process
        self._numbers = count()
        self._reading: tuple[str, Link] | None = None

    def offer(self, step: int, value: Tensor, readers: Iterable[int]) -> dict[str, str]:
        """Offer ``value`` (1-D, uint8, host memory) to these ranks; return the name of each one's link, by process."""
        self._offered = dict([*self._offered.items(), (step, value)][-_KEPT:])
        processes = [str(self._coordinator().process_of(rank)) for rank in readers]
        for process in self._serving.keys() - processes:
            self._serving.pop(process)[1].abort()
        for process in processes:
            if process not in self._serving or self._serving[process][1].is_closed:
                name = f"{self._process}/{next(self._numbers)}"
                link = self._link(name, "offers", "downloads")
                link.submit(partial(self._serve, link))
                self._serving[process] = name, link
        return {process: name for process, (name, _) in self._serving.items()}

    def withdraw(self, before: float) -> None:
        """Release the values of the steps ``before`` this one."""
        self._offered = {step: value for step, value in self._offered.items() if step >= before}

    def _serve(self, link: Link) -> None:
        while True:
            self._answer(link, link.receive_header(FOR_EVER).step)

    def _answer(self, link: Link, step: int) -> None:
        value = self._offered.get(step)
        if value is None:
            link.send(Header(Kind.DOWNLOAD, step, 0))
        else:
            link.send(Header(Kind.DOWNLOAD, step, value.nbytes), *value.split(_CHUNK))
        link.flush()

    def download(self, step: int, nbytes: int, links: dict[str, str]) -> Future[Tensor | None] | None:
        """Start to download the value of ``step``, given the result of its :meth:`offer`.

        Returns:
            The future of the value, or of None if it is no longer on offer. None if it was not offered to this process.
        """
        name = links.get(self._process)
        if name is None:
            return None
        if self._reading is None or self._reading[0] != name:
            self._stop_reading()
            self._reading = name, self._link(name, "downloads", "offers")
        link = self._reading[1]
        return link.submit(partial(_receive, link, step, nbytes))

    def close(self) -> None:
        """Close the links, and release the values."""
        self._stop_reading()
        for _, link in self._serving.values():
            link.abort()
        self._serving = {}
        self._offered = {}
        vars(self).pop("_device", None)

    def _stop_reading(self) -> None:
        if self._reading is not None:
            self._reading[1].abort()
            self._reading = None

    def _link(self, name: str, own: str, peer: str) -> Link:
        coordinator = self._coordinator()
        store = PrefixStore(f"downloads/{name}", self._store)
        return Link(store, self._device, own, peer, coordinator.timeout, coordinator.threads, coordinator.link_monitor)

    @property
    def _process(self) -> str:
        coordinator = self._coordinator()
        return str(coordinator.process_of(coordinator.rank))

    @cached_property
    def _store(self) -> Store:
        return self._connect()

    @cached_property
    def _device(self) -> Any:
        return link_device()


def _receive(link: Link, step: int, nbytes: int) -> Tensor | None:
    link.send(Header(Kind.DOWNLOAD, step, 0))
    link.flush()
    answer = link.receive_header()
    if answer == Header(Kind.DOWNLOAD, step, 0):
        return None
    if answer != Header(Kind.DOWNLOAD, step, nbytes):
        raise LinkError(f"expected the {nbytes:,} bytes of step {step}, but received {answer}")
    value = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
    for chunk in value.split(_CHUNK):
        link.receive(chunk)
    return value
