"""The coordinator on its own: barriers, stops and their reasons; every wait ends."""

import threading
import time
from datetime import timedelta

import pytest
from helpers.threaded_ranks import Rank, run_ranks
from helpers.waiting import LIMIT, SOON, until
from torch.distributed import HashStore, PrefixStore

from lightning_gossip.coordination.actions import ScheduledActions
from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.stop import RunStopped

SHORT = timedelta(seconds=1.5)


def test_a_barrier_waits_for_slow_ranks_but_not_for_dead_ones() -> None:
    def slow(rank: Rank) -> None:
        if rank.rank == 1:
            time.sleep(2 * SHORT.total_seconds())
        rank.coordinator.barrier("validation")

    run_ranks(3, slow, timeout=SHORT)

    store = HashStore()
    alive = Coordinator(lambda: store, 0, 2, SHORT)
    with pytest.raises(RuntimeError, match="rank 0 waited at 'validation' for rank 1, which gave no sign of life"):
        alive.barrier("validation")
    alive.close(grace=0)


def test_ranks_at_different_barriers_get_an_error() -> None:
    errors = run_ranks(2, lambda rank: rank.coordinator.barrier(f"reason {rank.rank}"), expect_errors=True)
    assert any("the ranks reached different synchronization points" in str(error) for error in errors)
    assert all("'reason 0'" in str(error) and "'reason 1'" in str(error) for error in errors)


def test_the_first_stop_message_counts_and_wakes_all_ranks() -> None:
    def body(rank: Rank) -> float:
        if rank.rank == 0:
            time.sleep(0.3)
            rank.coordinator.stop("error", "first")
            rank.coordinator.stop("error", "second")
            return time.monotonic()
        with pytest.raises(RunStopped, match="rank 0 stopped at step 0: first"):
            rank.coordinator.wait(threading.Event(), time.monotonic() + LIMIT)
        return time.monotonic()

    stopped, *woken = run_ranks(4, body)
    assert max(woken) - stopped < SOON


def test_a_signal_to_one_rank_raises_its_exception_on_the_others() -> None:
    def body(rank: Rank) -> None:
        if rank.rank == 0:
            rank.coordinator.stop("SIGINT", "it received SIGINT")
        else:
            rank.coordinator.wait(threading.Event(), time.monotonic() + LIMIT)

    _, error = run_ranks(2, body, expect_errors=True)
    assert isinstance(error, KeyboardInterrupt)


def test_a_finished_action_is_not_requested_again() -> None:
    """This also holds if a rank enters the barrier for an action before its control thread has read the request."""
    store = HashStore()
    first, late = (ScheduledActions(rank, lambda: (0, 1), lambda: 3) for rank in range(2))
    for actions in (first, late):
        actions.note("a save")
    first.poll(store)
    assert (first.called, late.called) == ("a save", None)
    for actions in (first, late):
        actions.finish("a save")
        actions.poll(store)
        assert actions.called is None


def test_ranks_see_the_barrier_at_which_another_rank_waits() -> None:
    def body(rank: Rank) -> list[str | None]:
        pending_barriers = rank.coordinator.actions.pending_barriers
        pending_barriers.polls_next_barrier = True
        seen: list[str | None] = []
        for turn in range(6):
            if turn % 3 != rank.rank:
                seen.append(rank.coordinator.poll(lambda: pending_barriers.awaited_barrier, time.monotonic() + LIMIT))
            rank.coordinator.barrier(f"turn {turn}")
            # the rank with the next turn may already be at that barrier
            assert pending_barriers.awaited_barrier in (None, f"turn {turn + 1}")
        return seen

    for rank, seen in enumerate(run_ranks(3, body)):
        assert seen == [f"turn {turn}" for turn in range(6) if turn % 3 != rank]


def test_watching_ranks_see_that_another_rank_waits_for_all() -> None:
    def body(rank: Rank) -> None:
        pending_barriers = rank.coordinator.actions.pending_barriers
        assert not pending_barriers.is_awaited(pending_barriers.watched), "nothing is watched yet"
        pending_barriers.watched = "the end of an epoch"
        for epoch in range(3):
            assert not pending_barriers.is_awaited("the end of an epoch")
            if rank.rank != epoch:
                seen = rank.coordinator.poll(
                    lambda: pending_barriers.is_awaited("the end of an epoch") or None, time.monotonic() + LIMIT
                )
                assert seen
            rank.coordinator.wait_for_all("the end of an epoch", lambda reason: None)
            rank.coordinator.barrier("all have looked")

    run_ranks(3, body)


def test_a_rank_makes_no_request_once_the_holder_of_the_store_may_end() -> None:
    polls_at_leaving = []

    class Watched(PrefixStore):
        def add(self, key: str, amount: int) -> int:
            if key == "left":
                polls_at_leaving.append(
                    coordinator._poller.thread.is_alive() or coordinator._heartbeat.thread.is_alive()
                )
            return super().add(key, amount)

    store = Watched("run", HashStore())
    coordinator = Coordinator(lambda: store, 1, 2, SHORT)
    coordinator.close()
    assert polls_at_leaving == [False]


def test_barriers_leave_no_keys_behind() -> None:
    store = HashStore()

    def run(number: int, coordinators: list[Coordinator]) -> None:
        for _ in range(50):
            coordinators[number].barrier("again")

    coordinators = [Coordinator(lambda: store, rank, 2, SHORT) for rank in range(2)]
    threads = [threading.Thread(target=run, args=(rank, coordinators)) for rank in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(LIMIT)
    until(lambda: store.num_keys() < 20)  # a helper thread deletes them
    for coordinator in reversed(coordinators):
        coordinator.close(grace=1)
