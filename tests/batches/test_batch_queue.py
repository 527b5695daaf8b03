"""On-demand batches without Lightning: which batches each rank claims, at any speeds."""

import heapq
import itertools
import random
import threading
import time
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest
from helpers.slow_ranks import StepGate
from helpers.threaded_ranks import Rank, run_ranks
from helpers.waiting import LIMIT
from torch.distributed import HashStore

from lightning_gossip.batches.batch_queue import AHEAD, BatchQueue, ClaimedBatches
from lightning_gossip.batches.queue_client import QueueClient
from lightning_gossip.coordination.stop import RunStopped


class Counter:
    """A counter in place of the run's store."""

    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


class Worker:
    """A rank whose requests are answered immediately."""

    def __init__(self, queue: BatchQueue, rank: int | None, counter: Counter) -> None:
        self.claimed, self.counter = ClaimedBatches(queue, rank), counter
        self.trained: list[int] = []
        self.known_total: int | None = None  # number of its batches, known when it starts the last one

    def ask(self) -> None:
        while self.claimed.wants:
            self.claimed.asking = True
            self.claimed.answer(self.counter.add())

    def begin(self) -> int | None:
        self.ask()
        number = self.claimed.issue()
        self.ask()
        assert self.claimed.knows_next
        if number is not None and self.claimed.ended:
            self.known_total = len(self.claimed.issued)
        return number


def run(
    queue: BatchQueue, seconds: list[float], dies: dict[int, float] | None = None
) -> tuple[list[Worker], list[float]]:
    """Let workers with the given seconds per batch process a queue; return the workers and their finishing times."""
    counter = Counter()
    workers = [Worker(queue, rank, counter) for rank in range(len(seconds))]
    events = [(0.0, rank) for rank in range(len(seconds))]
    doing: dict[int, int] = {}
    ends = [0.0] * len(seconds)
    while events:
        now, rank = heapq.heappop(events)
        if now >= (dies or {}).get(rank, float("inf")):
            continue
        worker = workers[rank]
        if rank in doing:
            worker.trained.append(doing.pop(rank))
        if (number := worker.begin()) is None:
            ends[rank] = now
        else:
            doing[rank] = number
            heapq.heappush(events, (now + seconds[rank], rank))
    return workers, ends


@pytest.mark.parametrize("total", [4, 5, 17, 100, 403])
@pytest.mark.parametrize("seconds", [[1, 1, 1, 1], [3, 1, 1, 1], [1, 2.7, 1.3, 9]], ids=str)
def test_every_batch_is_trained_once_and_ranks_finish_together(total: int, seconds: list[float]) -> None:
    workers, ends = run(BatchQueue(total, (0, 1, 2, 3)), seconds)
    assert sorted(number for worker in workers for number in worker.trained) == list(range(total))
    assert all(worker.known_total == len(worker.trained) > 0 for worker in workers), (
        "each rank knows its last batch when it starts it"
    )
    assert max(ends) - min(ends) <= 2 * max(seconds), "at most the current batch and one more"
    ideal = total / sum(1 / s for s in seconds)
    if total >= 100:
        assert max(ends) <= ideal + 2 * max(seconds)


def test_a_rank_claims_few_batches_ahead() -> None:
    worker = Worker(BatchQueue(100, (0, 1)), 0, Counter())
    worker.begin()
    assert worker.claimed.held(0) == [0, 2, 3]
    assert len(worker.claimed.held(1)) == AHEAD
    for _ in range(60):
        worker.begin()
    other = Worker(worker.claimed.queue, 1, worker.counter)
    while other.claimed.queue.size - worker.counter.count > 12:
        other.begin()
    for _ in range(2):
        worker.begin()
    assert len(worker.claimed.held(len(worker.claimed.issued))) == 1, "only one batch ahead near the end"


def test_a_rank_that_starts_late_gets_as_many_batches_as_its_loader_fetches_ahead() -> None:
    queue, counter = BatchQueue(20, (0, 1), fixed=18), Counter()
    early = Worker(queue, 1, counter)
    assert [early.begin() for _ in range(11)] == [*range(1, 20, 2), None]
    assert Worker(queue, 0, counter).claimed.held(0) == list(range(0, 20, 2))


@pytest.mark.parametrize("trip", [1, 4, 9])
def test_no_step_waits_for_a_counter_that_is_several_steps_away(trip: int) -> None:
    claimed, count, answers = ClaimedBatches(BatchQueue(200, (0,), fixed=trip + 2), 0), 0, {}
    claimed.in_flight = 2 * trip
    for step in range(200):
        if step in answers:
            claimed.answer(*answers[step])
        assert claimed.issue() == step
        assert claimed.knows_next
        if tickets := claimed.wants:
            claimed.asking = True
            answers[step + trip] = (count := count + tickets), tickets
    assert claimed.ended


@pytest.mark.parametrize(
    ("trips", "in_flight"),
    [([0.001] * 14 + [2.0] * 2, 0), ([0.001, 0.04] * 8, 0), ([0.001, 0.001, 0.16] * 5, 2), ([0.16], 3)],
    ids=["stalls", "a busy processor", "a busy link", "a distant store"],
)
def test_a_rank_claims_ahead_for_requests_that_are_often_slow(trips: list[float], in_flight: int) -> None:
    def body(rank: Rank) -> int:
        store = HashStore()
        with closing(QueueClient(lambda: store, rank.coordinator)) as client:
            client.open(0, BatchQueue(0, (0,)))
            client._trips.extend(trips)
            client._steps.append(0.1)
            return client._in_flight()

    assert run_ranks(1, body) == [in_flight]


def test_only_the_claimed_batches_of_a_lost_rank_are_lost() -> None:
    workers, _ = run(BatchQueue(100, (0, 1, 2)), [1, 1.5, 1.1], dies={1: 20.0})
    left = [worker for rank, worker in enumerate(workers) if rank != 1]
    trained = sorted(number for worker in left for number in worker.trained)
    lost = workers[1]
    assert trained == sorted(
        set(range(100)) - set(lost.claimed.issued) - set(lost.claimed.held(len(lost.claimed.issued)))
    )
    assert 100 - len(trained) - len(lost.trained) <= 1 + AHEAD


@pytest.mark.parametrize("rank", [5, None], ids=["a rank that was lost", "a rank whose first process had a ticket"])
def test_a_joining_rank_claims_batches_from_the_open_queue(rank: int | None) -> None:
    queue, counter = BatchQueue(30, (0, 1)), Counter()
    old, joined = Worker(queue, 0, counter), Worker(queue, rank, counter)
    Worker(queue, 1, counter)
    order = random.Random(0)
    seen: list[int | None] = []
    while not (old.claimed.ended and joined.claimed.ended):
        seen.append(order.choice([old, joined]).begin())
    numbers = [number for number in seen if number is not None]
    assert sorted([*numbers, 1]) == list(range(30)), "rank 1 claimed batch 1 and did not train it"


def test_a_rank_that_joins_at_the_end_gets_no_batches() -> None:
    queue, counter = BatchQueue(4, (0, 1)), Counter()
    counter.count = 10
    late = Worker(queue, 2, counter)
    assert late.begin() is None
    assert late.claimed.ended


@pytest.mark.parametrize("trained", [0, 1, 3])
def test_a_new_iteration_continues_with_the_untrained_batches(trained: int) -> None:
    worker = Worker(BatchQueue(9, (0,)), 0, Counter())
    first = [worker.begin() for _ in range(3)]
    worker.claimed.issue_again(trained)
    rest = list(iter(worker.begin, None))
    assert [*first[:trained], *rest] == list(range(9))


@pytest.mark.parametrize("seed", range(20))
def test_a_resumed_queue_has_only_untrained_batches(seed: int) -> None:
    """Resume several times, at any point, with different numbers of ranks."""
    rng = random.Random(seed)
    total = rng.randint(8, 60)
    queue = BatchQueue(total, tuple(range(rng.randint(1, 4))))
    trained: list[int] = []
    for _ in range(3):
        counter = Counter()
        workers = [Worker(queue, rank, counter) for rank in queue.members]
        counts = dict.fromkeys(queue.members, 0)
        for _ in range(rng.randint(0, total // 2)):
            rank = rng.choice(queue.members)
            if (number := workers[rank].begin()) is not None:
                trained.append(number)
                counts[rank] += 1
        for worker in workers:
            worker.ask()
        held = [number for rank, worker in enumerate(workers) for number in worker.claimed.held(counts[rank])]
        rest = queue.rest(0, counter.count, held)
        resumed = BatchQueue(total, tuple(range(rng.randint(1, 4))), rest["first"], tuple(rest["left"]))
        assert BatchQueue.from_json(resumed.to_json()) == resumed
        queue = resumed
    workers, _ = run(queue, [1.0 + rank for rank in queue.members])
    trained += [number for worker in workers for number in worker.trained]
    assert sorted(trained) == list(range(total))


def test_even_out_gives_equally_fast_ranks_the_same_number_of_batches() -> None:
    queue, counter = BatchQueue(11, (0, 1, 2)), Counter()
    workers = [Worker(queue, rank, counter) for rank in range(3)]
    counts = [0, 0, 0]
    for step in range(5):
        for rank, worker in enumerate(workers):
            counts[rank] += worker.begin() is not None
            if step == 0:
                worker.claimed.even_out()
    assert counts == [3, 3, 3]


def test_a_queue_with_fewer_batches_than_members() -> None:
    workers, _ = run(BatchQueue(10, (0, 1, 2, 3), first=9, left=(2,)), [1, 1, 1, 1])
    assert [worker.trained for worker in workers] == [[2], [9], [], []]


# -- with a store, in threads -----------------------------------------------------------------------------------------


class SlowStore(HashStore):
    """A store that answers slowly."""

    def add(self, key: str, amount: int) -> int:
        if amount:
            time.sleep(0.002)
        return super().add(key, amount)


def test_threads_of_unequal_speed_share_several_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lightning_gossip.batches.queue_client._MOST_IN_FLIGHT", 0)  # it depends on measured times
    store, gate = SlowStore(), StepGate(3, 1, 1, 1)
    ended: set[int] = set()  # the epochs in which some rank has found no further batch

    def body(rank: Rank) -> list[Any]:
        queue_client = QueueClient(lambda: store, rank.coordinator)
        epochs = []
        queue_client.shuffle()
        for epoch in range(3):
            queue = queue_client.open(epoch, BatchQueue(100, (0, 1, 2, 3), mark=rank.rank))
            numbers, after_the_end = [], 0
            while (number := queue_client.next()) is not None:
                numbers.append(number)
                after_the_end += epoch in ended
                gate.begin_step(rank.rank, lambda epoch=epoch: epoch in ended)
            ended.add(epoch)
            epochs.append((numbers, after_the_end, queue.mark))
            rank.coordinator.barrier(f"the end of epoch {epoch}")
        queue_client.close()
        return epochs

    results = run_ranks(4, body)
    for epoch in range(3):
        numbers = [result[epoch][0] for result in results]
        assert sorted(itertools.chain(*numbers)) == list(range(100))
        assert len(numbers[0]) < min(map(len, numbers[1:])), "the slow rank gets fewer"
        assert max(result[epoch][1] for result in results) <= 1 + AHEAD, "the batch in hand, and those claimed ahead"
        assert len({result[epoch][2] for result in results}) == 1, "all use the mark of the rank that opened the queue"


def test_a_rank_that_waits_for_the_store_sees_the_stop_message() -> None:
    may_answer, answered = threading.Event(), threading.Event()
    both_stopped = threading.Barrier(2, may_answer.set, timeout=LIMIT)

    class Silent(HashStore):
        def add(self, key: str, amount: int) -> int:
            if "count" in key:
                may_answer.wait(LIMIT)
                answered.set()
            return super().add(key, amount)

    store = Silent()

    def body(rank: Rank) -> None:
        queue_client = QueueClient(lambda: store, rank.coordinator)
        queue_client.shuffle()
        queue_client.open(0, BatchQueue(10, ()))
        if rank.rank == 0:
            rank.coordinator.stop("error", "enough")
        try:
            queue_client.next()
        finally:
            assert not answered.is_set()
            both_stopped.wait()
            queue_client.close()

    results = run_ranks(2, body, expect_errors=True)
    assert all(isinstance(result, RunStopped) and "enough" in str(result) for result in results)


def test_all_ranks_use_the_queue_that_was_opened_first() -> None:
    store = HashStore()

    def body(rank: Rank) -> tuple[BatchQueue, int]:
        queue_client = QueueClient(lambda: store, rank.coordinator)
        queue_client.shuffle()
        mine = BatchQueue(10, (0, 1), mark=rank.rank)
        queue = queue_client.open(3, mine)
        queue_client.close()
        return replace(queue, mark=0), queue.mark

    (first, mark), (second, other) = run_ranks(2, body)
    assert first == second
    assert mark == other


def test_queues_of_past_epochs_are_deleted() -> None:
    store = HashStore()

    def body(rank: Rank) -> int:
        queue_client = QueueClient(lambda: store, rank.coordinator)
        queue_client.shuffle()
        for epoch in range(20):
            queue_client.open(epoch, BatchQueue(7, (0, 1)))
            while queue_client.next() is not None:
                pass
            rank.coordinator.barrier(f"epoch {epoch}")
        before = store.num_keys()
        rank.coordinator.barrier("counted")
        queue_client.close()
        return before

    assert max(run_ranks(2, body)) < 25


def test_a_joining_rank_finds_the_current_queues_despite_a_late_rank() -> None:
    store = HashStore()

    def body(rank: Rank) -> list[int]:
        late, ahead, joiner = (QueueClient(lambda: store, rank.coordinator) for _ in range(3))
        late.shuffle()
        for _ in range(3):
            ahead.shuffle()
        ahead.open(0, BatchQueue(9, (0,)))
        late.open(0, BatchQueue(9, (0,)))
        numbers = [joiner.shuffle(), joiner.shuffle()]
        for queue_client in (late, ahead, joiner):
            queue_client.close()
        return numbers

    assert run_ranks(1, body) == [[3, 4]]
