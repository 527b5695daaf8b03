"""Start many ranks as threads of one process."""

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from torch import Tensor
from torch.distributed import HashStore

from helpers.waiting import LIMIT, TIMEOUT
from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.exchange.asynchronous.exchange import AsynchronousExchange
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.transport.link_pool import Links
from lightning_gossip.transport.pairwise.link_transport import LinkTransport

SHARED_MEMORY = True
"""Whether exchanges read snapshots from shared memory by default; tests of both ways patch this value."""


@dataclass
class Rank:
    """The objects that a rank needs to take part: its number, and the run's coordinator and links."""

    rank: int
    world_size: int
    coordinator: Coordinator
    links: Links
    clock: Callable[[], int] = lambda: 0
    store: Any = None

    def exchange(
        self,
        schedule: Any,
        rule: Any,
        parameters: Mapping[str, Tensor],
        shared_memory: bool | None = None,
        **kwargs: Any,
    ) -> PairwiseExchange:
        transport = LinkTransport(
            self.links, self.coordinator, SHARED_MEMORY if shared_memory is None else shared_memory
        )
        return PairwiseExchange(self.rank, self.world_size, schedule, rule, lambda: parameters, transport, **kwargs)

    def asynchronous(
        self, schedule: Any, rule: Any, parameters: Mapping[str, Tensor], **kwargs: Any
    ) -> AsynchronousExchange:
        who = self.rank, self.world_size, schedule, rule, lambda: parameters
        return AsynchronousExchange(*who, self.coordinator, self.store, **kwargs)


class Script:
    """Fixed choices of peers: the pair that exchanges at each step."""

    def __init__(self, pairs: Mapping[int, tuple[int, int]]) -> None:
        self.pairs = pairs

    def choices(self, step: int, world_size: int) -> list[int]:
        choices = [-1] * world_size
        if step in self.pairs:
            a, b = self.pairs[step]
            choices[a], choices[b] = b, a
        return choices


def run_ranks[T](
    world_size: int,
    body: Callable[[Rank], T],
    timeout: timedelta = TIMEOUT,
    expect_errors: bool = False,
    limit: float = LIMIT,
) -> list[Any]:
    """Call ``body`` for each rank in its own thread; return the results, or the errors if errors are expected."""
    store = HashStore()
    results: list[Any] = [None] * world_size

    def run(rank: int) -> None:
        coordinator = Coordinator(lambda: store, rank, world_size, timeout, clock=lambda: me.clock())
        links = Links(store, f"rank{rank}", timeout, coordinator.threads, coordinator.link_monitor)
        me = Rank(rank, world_size, coordinator, links, store=store)
        try:
            results[rank] = body(me)
        except BaseException as error:  # noqa: BLE001 - given to the caller
            results[rank] = error
            coordinator.stop("error", f"{type(error).__name__}: {error}", getattr(error, "partner", -1))
        finally:
            links.close()
            coordinator.close(grace=2)

    threads = [threading.Thread(target=run, args=(rank,), daemon=True) for rank in range(world_size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=limit)
        assert not thread.is_alive(), "a rank hangs"
    if not expect_errors:
        for result in results:
            if isinstance(result, BaseException):
                raise result
    return results
