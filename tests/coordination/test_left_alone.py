"""A process that joins while all other ranks finish or are killed does not wait for them."""

import time
from collections.abc import Callable
from datetime import timedelta

import pytest
from helpers.rejoin_common import let_all_come_soon
from helpers.waiting import SOON, TIMEOUT
from torch.distributed import HashStore

from lightning_gossip.coordination.elastic.claims import claim_rank
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator, RunOver
from lightning_gossip.coordination.stop import RunStopped

TOLERANCE = FaultTolerance(1, timedelta(seconds=1), "", lambda process: False)  # its processes are not visible


def coordinator_of(store: HashStore, rank: int, incarnation: int = 0) -> ElasticCoordinator:
    fault_tolerance = FaultTolerance(1, TOLERANCE.lost_after, f"host{rank}|{incarnation}|0", TOLERANCE.is_gone)
    return ElasticCoordinator(lambda: store, rank, 3, TIMEOUT, fault_tolerance, incarnation)


def die(member: ElasticCoordinator) -> None:
    """Stop the heartbeat without a message."""
    member._end_threads()


def close(member: ElasticCoordinator) -> None:
    member.close()


def await_donor(joiner: ElasticCoordinator) -> None:
    joiner.ask()
    joiner.await_donor()


def await_members(joiner: ElasticCoordinator) -> None:
    joiner.await_members(lambda: None)


@pytest.mark.parametrize("end", [die, close])
@pytest.mark.parametrize("wait", [await_donor, await_members])
def test_a_joining_rank_stops_when_no_active_rank_is_left(
    wait: Callable[[ElasticCoordinator], None],
    end: Callable[[ElasticCoordinator], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    let_all_come_soon(monkeypatch)
    store = HashStore()
    members = [coordinator_of(store, rank) for rank in range(2)]
    members[0].declare_lost(2, "it never started")
    joiner = coordinator_of(store, 2, claim_rank(store, 2, 3, TOLERANCE))
    for member in members:
        end(member)
    began = time.monotonic()
    with pytest.raises(RunStopped, match="no active rank is left that could admit rank 2"):
        wait(joiner)
    assert time.monotonic() - began < SOON
    joiner.close()


def test_a_silent_rank_can_be_claimed_when_no_other_rank_is_left() -> None:
    """The rank's host is not visible and has failed, and so have all ranks that would have noticed."""
    store = HashStore()
    for rank in range(3):
        die(coordinator_of(store, rank))
    began = time.monotonic()
    assert claim_rank(store, 1, 3, TOLERANCE) == 1
    assert TOLERANCE.lost_after.total_seconds() <= time.monotonic() - began < SOON


def test_the_end_of_training_is_reported_instead_of_missing_ranks() -> None:
    store = HashStore()
    members = [coordinator_of(store, rank) for rank in range(2)]
    members[0].declare_lost(2, "it never started")
    joiner = coordinator_of(store, 2, 1)
    members[1].publish_training_over("a checkpoint")
    for member in members:
        member.close()
    with pytest.raises(RunOver, match="a checkpoint"):
        await_members(joiner)
    joiner.close()
