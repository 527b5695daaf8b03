"""Collectives with retry among members: a broken collective is repeated, an error that all members raise is not."""

import threading
from collections import Counter

from helpers.gossip_failures import all_at_once
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT
from torch.distributed import HashStore

from lightning_gossip.coordination.barrier import Barrier
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.coordination.elastic.retry import collective_with_retry
from lightning_gossip.coordination.faults import Disagreement


def outcomes(size: int, attempt: object, min_replicas: int = 1) -> list[BaseException | object]:
    """Return each member's result of ``attempt``, which is called with the member's rank and the barrier."""
    store, found = HashStore(), list[BaseException | object]([None] * size)

    def body(rank: int) -> None:
        fault_tolerance = FaultTolerance(min_replicas, LOST_AFTER, f"threads|{rank}|0", lambda process: False)
        coordinator = ElasticCoordinator(lambda: store, rank, size, TIMEOUT, fault_tolerance)
        try:
            coordinator.begin(LIMIT)
            found[rank] = collective_with_retry(
                coordinator, lambda: coordinator.barrier("it"), lambda barrier: attempt(rank, barrier)
            )  # type: ignore[operator]
        except BaseException as error:  # noqa: BLE001 - given to the test
            found[rank] = error
            coordinator.leave(f"{type(error).__name__}: {error}")
        coordinator.close()

    all_at_once(size, body)
    return found


def test_an_error_that_all_members_raise_is_not_retried() -> None:
    calls = Counter[int]()

    def attempt(rank: int, barrier: Barrier) -> None:
        calls[rank] += 1
        raise Disagreement("they differ")

    found = outcomes(3, attempt)
    assert [str(error) for error in found] == ["they differ"] * 3, "no member continues without the others"
    assert calls == {0: 1, 1: 1, 2: 1}


def test_all_members_retry_after_an_error_on_one() -> None:
    lock, calls = threading.Lock(), Counter[int]()

    def attempt(rank: int, barrier: Barrier) -> str:
        with lock:
            calls[rank] += 1
        if rank == 1 and calls[rank] == 1:
            raise RuntimeError("a connection was dropped")
        raise Disagreement("they differ")

    found = outcomes(3, attempt)
    assert [str(error) for error in found] == ["they differ"] * 3
    assert calls == {0: 2, 1: 2, 2: 2}
