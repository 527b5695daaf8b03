"""The list of members without threads or a store, then its log under every order of the ranks' actions."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np
import pytest
from helpers.waiting import LIMIT
from torch.distributed import HashStore

from lightning_gossip.coordination.changes import JOINED, JOINING, LOST, Change
from lightning_gossip.coordination.elastic.member_log import MemberLog
from lightning_gossip.coordination.elastic.members import Members
from lightning_gossip.host.process_id import is_gone, own_process

pytestmark = pytest.mark.faults


def change(number: int, rank: int, kind: str = LOST, incarnation: int = 0) -> Change:
    return Change(number, kind, rank, incarnation, by=0, step=7, cause="SIGKILL")


def test_the_log_is_read_in_order() -> None:
    members = Members(3)
    members.apply(change(1, 1))
    with pytest.raises(ValueError, match="contradicts"):
        members.apply(change(2, 1))
    with pytest.raises(ValueError, match="entry 5 of the log was read after entry 1"):
        members.apply(change(5, 0))


class Killed(BaseException):
    pass


class Turns:
    """Let one thread at a time use the store, chosen at random, so that all orders of operations occur."""

    def __init__(self, seed: int, threads: int) -> None:
        self.rng = np.random.default_rng(seed)
        self.running = threads
        self.waiting: dict[int, threading.Event] = {}
        self.lock = threading.Lock()

    def take(self, rank: int) -> None:
        event = threading.Event()
        with self.lock:
            self.waiting[rank] = event
            self._next()
        assert event.wait(LIMIT)

    def leave(self) -> None:
        with self.lock:
            self.running -= 1
            self._next()

    def _next(self) -> None:
        if self.waiting and len(self.waiting) == self.running:
            rank = sorted(self.waiting)[int(self.rng.integers(len(self.waiting)))]
            self.waiting.pop(rank).set()


class Seen:
    """The store as one rank sees it; the rank is killed at its ``dies_at``-th operation."""

    def __init__(self, store: Any, turns: Turns, rank: int, dies_at: int) -> None:
        self.store, self.turns, self.rank, self.left = store, turns, rank, dies_at

    def __getattr__(self, name: str) -> Any:
        operation = getattr(self.store, name)

        def in_turn(*args: Any) -> Any:
            self.turns.take(self.rank)
            self.left -= 1
            if self.left == 0:
                raise Killed
            return operation(*args)

        return in_turn


@pytest.mark.parametrize("seed", range(100))
def test_all_ranks_agree_on_the_members_at_each_step(seed: int) -> None:
    """Ranks advance their known-until steps and declare losses; some are killed between any two operations on the
    store.
    """
    rng = np.random.default_rng(seed)
    world_size = int(rng.integers(2, 6))
    store, turns = HashStore(), Turns(seed, world_size)
    members_at: list[dict[int, tuple[int, ...]]] = [{} for _ in range(world_size)]
    dead: set[int] = set()
    errors: list[BaseException] = []

    def live(rank: int) -> None:
        mine = np.random.default_rng([seed, rank])
        dies_at = int(mine.integers(1, 60)) if rank and mine.random() < 0.5 else 0
        seen: Any = Seen(store, turns, rank, dies_at)
        log = MemberLog(world_size, rank, lambda change: None)
        step = 0
        try:
            for _ in range(12):
                for other in sorted(dead):
                    if mine.random() < 0.7:
                        log.append(seen, LOST, other, 0, step, "its process is gone")
                log.extend(seen, step + int(mine.integers(1, 6)))
                if rank not in log.present:
                    return
                while step < log.known_until and mine.random() < 0.9:
                    step += 1
                    members_at[rank][step] = log.at(step)
        except Killed:
            dead.add(rank)
        except BaseException as error:  # noqa: BLE001 - given to the test
            errors.append(error)
        finally:
            turns.leave()

    threads = [threading.Thread(target=live, args=(rank,), daemon=True) for rank in range(world_size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(LIMIT)
        assert not thread.is_alive(), "a rank hangs"
    if errors:
        raise errors[0]
    for step in range(1, 80):
        lists = {mine[step] for mine in members_at if step in mine}
        assert len(lists) <= 1, f"ranks disagree on the members at step {step}: {lists}"
    entries = [json.loads(store.get(f"change/{n}")) for n in range(1, 20) if store.check([f"change/{n}"])]
    declared = [entry["rank"] for entry in entries]
    assert len(declared) == len(set(declared)), "a loss was declared twice"
    assert set(declared) <= dead


@pytest.mark.parametrize("seed", range(50))
def test_two_threads_of_a_rank_can_share_one_log(seed: int) -> None:
    """One thread advances the known-until step and chooses peers (training); the other declares losses (control)."""
    ranks, lost = 2, (2, 3, 4)
    store, turns = HashStore(), Turns(seed, 2 * ranks)
    read: list[list[Change]] = [[] for _ in range(ranks)]
    logs = [MemberLog(5, rank, read[rank].append) for rank in range(ranks)]
    members_at: list[dict[int, tuple[int, ...]]] = [{} for _ in range(ranks)]
    errors: list[BaseException] = []

    def advance(rank: int, seen: Any, log: MemberLog) -> None:
        for step in range(1, 16):
            if step > log.known_until:
                log.extend(seen, step + 2)
            members_at[rank][step] = log.at(step)

    def declare(rank: int, seen: Any, log: MemberLog) -> None:
        for gone in np.random.default_rng([seed, rank]).permutation(lost).tolist():
            log.append(seen, LOST, gone, 0, 1, f"rank {rank} saw it")
            assert gone not in log.present
            assert any(change.rank == gone for change in read[rank]), "`append` returned before `on_change` was called"

    def run(thread: int) -> None:
        rank = thread // 2
        try:
            (declare if thread % 2 else advance)(rank, Seen(store, turns, thread, 0), logs[rank])
        except BaseException as error:  # noqa: BLE001 - given to the test
            errors.append(error)
        finally:
            turns.leave()

    threads = [threading.Thread(target=run, args=(thread,), daemon=True) for thread in range(2 * ranks)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(LIMIT)
        assert not thread.is_alive(), "a thread hangs"
    if errors:
        raise errors[0]
    assert members_at[0] == members_at[1]
    for log, changes in zip(logs, read, strict=True):
        log.read(store)
        assert [change.number for change in changes] == [1, 2, 3]
        assert {change.rank for change in changes} == set(lost)


def test_reading_members_does_not_wait_for_another_threads_store_request() -> None:
    asked, answer = threading.Event(), threading.Event()

    class Slow(HashStore):
        def check(self, keys: list[str]) -> bool:
            self.wait_for_answer()
            return super().check(keys)

        def compare_set(self, *args: str) -> bytes:
            self.wait_for_answer()
            return super().compare_set(*args)

        def wait_for_answer(self) -> None:
            asked.set()
            assert answer.wait(LIMIT)

    log = MemberLog(3, 0, lambda change: None)
    with ThreadPoolExecutor(2) as threads:
        reading = threads.submit(log.read, Slow())
        assert asked.wait(LIMIT)
        try:
            reads = [partial(log.at, 0), partial(log.all_at, 0), partial(log.last_change, 1), partial(log.active_by, 0)]
            reads += [partial(log.incarnation_at, 0, 1), partial(log.await_known_until, 0, 1.0)]
            for read_log in reads:
                threads.submit(read_log).result(timeout=LIMIT)
        finally:
            answer.set()
        reading.result(LIMIT)


def test_a_process_is_distinguished_from_a_later_one_with_its_pid() -> None:
    own = own_process()
    assert not is_gone(own)
    host, pid, started = own.rsplit("|", 2)
    assert is_gone(f"{host}|{pid}|{started}0"), "a later process has its ID"
    assert is_gone(f"{host}|{2**22 + 1}|{started}")
    assert not is_gone(f"elsewhere|{2**22 + 1}|{started}"), "processes on other hosts are not visible"


def test_later_log_entries_do_not_change_earlier_active_members() -> None:
    members = Members(3)
    members.apply(change(1, 0))
    members.apply(change(2, 0, JOINING, incarnation=1))
    members.apply(change(3, 0, JOINED, incarnation=1))
    members.apply(change(4, 1))
    assert members.active_by(2) == (1, 2), "the first one is the donor after a barrier at entry 2"
    assert members.active_by(3) == (1, 2, 0), "a joining rank takes over no duties"
    assert members.active_by(4) == members.active == (2, 0)
