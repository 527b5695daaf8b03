"""When adaptive rounds are due, and the rendezvous at which they begin; time is passed in."""

import math
import threading
from datetime import timedelta
from itertools import groupby, pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from helpers.threaded_ranks import Rank, run_ranks
from helpers.waiting import LIMIT, until

from lightning_gossip.compression.select import bits_sent
from lightning_gossip.coordination.round_start import Rendezvous, Silent
from lightning_gossip.exchange.outer_state import Cut
from lightning_gossip.exchange.rounds.buffers import RoundBuffers
from lightning_gossip.exchange.rounds.timer import Timer
from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.rules.fragments import rows_of
from lightning_gossip.rules.sync_interval import code_for, parts_for, seconds_between_rounds


def posts(steps: list[float], transfer: Any, end: float, own: float = 0.0) -> list[list[float]]:
    """Return the times at which replicas with these step times post, if a transfer at t takes ``transfer(t)``."""
    timers, now, arrived, rounds = [Timer() for _ in steps], [0.0] * len(steps), 0.0, []
    while max(now) < end:
        for rank, timer in enumerate(timers):
            if not rounds:
                timer.begin_step(0.0, 0.0)
            while True:
                now[rank] += steps[rank]
                timer.steps += 1
                timer.begin_step(now[rank], 0.0)
                is_called = not timer.is_set and rank and now[rank] >= now[0]
                if now[rank] >= arrived and (timer.is_due(now[rank]) or is_called):
                    break
        rounds.append(list(now))
        reports = [timer.report() for timer in timers]
        arrived = max(now) + transfer(max(now))
        for timer, report in zip(timers, reports, strict=True):
            timer.met(max(now), reports, report)
            timer.steps, timer.transfer, timer.own = 0, arrived - max(now), own
    return rounds


def gaps(rounds: list[list[float]]) -> list[float]:
    return [max(later) - max(earlier) for earlier, later in pairwise(rounds)]


@pytest.mark.parametrize(
    ("steps", "transfer", "own", "seconds"),
    [
        ([1, 1], 0.1, 0, 15),
        ([1, 3], 1, 0, 15),
        ([1, 1], 10, 0, 40),
        ([1, 7], 10, 0, 40),
        ([1, 50], 1, 0, 50),
        ([1, 1], 1, 0.9, 30),
    ],
)
def test_rounds_keep_their_distance(steps: list[float], transfer: float, own: float, seconds: float) -> None:
    rounds = posts(steps, lambda _: transfer, 400, own)
    assert gaps(rounds) == pytest.approx([seconds] * (len(rounds) - 1), abs=1)
    assert all(max(times) - times[0] <= 1 for times in rounds[1:]), "the fast replica's pseudo-gradient is fresh"


def test_rounds_follow_a_link_that_changes() -> None:
    found = gaps(posts([1, 1], lambda now: 20 if 200 < now < 600 else 5, 900))
    assert (found[3], max(found), found[-1]) == pytest.approx((20, 80, 20), abs=1)


def test_one_slow_transfer_does_not_change_the_parts_but_two_do() -> None:
    timer, found = Timer(), []
    for seconds in (1.9, 1.0, 1.0, 3.0, 1.0, 1.0, 4.0, 4.0):
        timer.note_transfer(seconds)
        found.append(timer.transfer)
    assert found == [1.9, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 4.0]


@pytest.mark.parametrize(("votes", "round_trips", "parts"), [(False, 1.5, 4), (True, 3.5, 2)])
def test_the_round_trips_of_votes_make_parts_larger_and_not_smaller(votes, round_trips, parts) -> None:
    timer = Timer(votes=votes)
    timer.elements = 2**20
    for _ in range(6):
        timer.met(0.0, [report := timer.report() | {"step": 0.08, "round_trip": 0.07}], report)
        timer.note_transfer(0.7 / timer.parts + round_trips * 0.07, timer.parts)
    assert timer.parts == parts


@pytest.mark.parametrize("wire_dtype", [None, torch.int4])
def test_parts_of_any_size_use_the_memory_of_the_whole_model(wire_dtype: Any) -> None:
    tensors = {"embedding": torch.zeros(999, 16), "bias": torch.zeros(7, dtype=torch.bfloat16)}
    whole = RoundBuffers(FlatLayout(tensors, wire_dtype), 2, torch.device("cpu"))
    shapes, places = {name: tensor.shape for name, tensor in tensors.items()}, set()
    for first, end in ((0, 1), (4, 8), (7, 8), (0, 8)):
        layout = FlatLayout(Cut(tensors, rows := rows_of(shapes, first, end, 8)), wire_dtype)
        part = whole.for_weights(rows, lambda layout=layout: layout)
        assert len(part.sent) == layout.nbytes
        places.add(tuple(each.data_ptr() for each in (part.pseudo_gradient.storage, part.sent, part.received)))
    [place] = places
    assert len(set(place)) == 3


def test_a_validation_is_not_training() -> None:
    timer = Timer()
    timer.met(0.0, [{"step": 0.5, "transfer": 0, "own": 0}], {"step": 1.0})
    timer.begin_step(0.0, 0.0)
    timer.interrupt(1.0)
    timer.begin_step(101.0, 0.0)
    assert timer.report()["step"] == 1
    assert not timer.is_due(106.0)
    assert timer.is_due(107.0)


@pytest.mark.parametrize("batches_per_step", [1, 4])
def test_no_round_is_due_within_two_transfers_before_a_round_at_rest(batches_per_step: int) -> None:
    timer, due = Timer(), []
    timer.met(-100.0, [{"step": 0.5, "transfer": 3.25, "own": 0}], {"step": 1.0})
    for now, steps_left in enumerate([math.inf, math.inf, 9, 8, 7, 6, 5, 0, 20, 19, math.inf]):
        timer.to_blocking_sync = steps_left * batches_per_step
        timer.begin_step(now, 0.0)
        due.append(timer.is_due(now))
    assert due == [*5 * [True], *3 * [False], *3 * [True]]


def rendezvous_of(rank: Rank, expected: Any = None, elastic: bool = False) -> Rendezvous:
    return Rendezvous(rank.store, rank.coordinator, "0", expected or (lambda: range(rank.world_size)), elastic)


def decided(arrival: Any) -> dict[int, Any]:
    assert arrival.decided.wait(LIMIT)
    return {process.rank: report["of"] for process, report in arrival.reports.items()}


@pytest.mark.parametrize("elastic", [False, True], ids=["fixed", "elastic"])
def test_all_ranks_read_the_same_decision_whoever_cancels_and_leave_few_keys(elastic: bool) -> None:
    def body(rank: Rank) -> Any:
        rendezvous, found = rendezvous_of(rank, elastic=elastic), []
        for number in range(60):
            arrival = rendezvous.arrive({"of": (rank.rank, number)}, lambda reports: None)
            if number % 6 == rank.rank:
                arrival.cancels.set()
            found.append(decided(arrival))
        rendezvous.close()
        rank.coordinator.barrier("all have ended")
        return found, [key for key in rank.store.list_keys() if key.startswith("rendezvous")]

    (first, keys), *others = run_ranks(3, body)
    assert all(found == first for found, _ in others)
    for number, reports in enumerate(first):
        assert reports == {rank: [rank, number] for rank in range(3)} or (not reports and number % 6 < 3)
    assert len(keys) == 1


def test_a_rendezvous_takes_place_without_a_rank_that_is_lost_meanwhile() -> None:
    lost = threading.Event()

    def body(rank: Rank) -> Any:
        rendezvous = rendezvous_of(rank, lambda: range(2 if lost.is_set() else 3), elastic=True)
        if rank.rank == 2:
            until(rendezvous.is_called)
            lost.set()
            return rendezvous.close()
        found = decided(rendezvous.arrive({"of": rank.rank}, lambda reports: None))
        rendezvous.close()
        return found

    assert run_ranks(3, body)[:2] == [{0: 0, 1: 1}] * 2


def test_a_rank_that_does_not_know_its_loss_yet_begins_no_round() -> None:
    def body(rank: Rank) -> Any:
        rendezvous = rendezvous_of(rank, lambda: range(2 + (rank.rank == 2)), elastic=True)
        if rank.rank == 2:
            rank.coordinator.barrier("the others have met")
        found = decided(rendezvous.arrive({"of": rank.rank}, lambda reports: None))
        if rank.rank != 2:
            rank.coordinator.barrier("the others have met")
        rendezvous.close()
        return found

    assert run_ranks(3, body) == [{0: 0, 1: 1}, {0: 0, 1: 1}, {}]


def test_a_rank_without_a_sign_of_life_ends_the_wait() -> None:
    def body(rank: Rank) -> Any:
        rendezvous = rendezvous_of(rank, lambda: (0, 1))
        decided(arrival := rendezvous.arrive({}, lambda reports: None))
        rendezvous.close()
        return arrival.error

    [error] = run_ranks(2, lambda rank: None if rank.rank else [body(rank)], timedelta(seconds=1.5))[0]
    assert isinstance(error, Silent)
    assert error.rank == 1


@pytest.mark.parametrize(
    ("steps", "transfer", "round_trip", "elements", "parts"),
    [([1, 1], 3, 0, 1e9, 1), ([1, 1], 10, 0.4, 1e9, 4), ([1, 1], 50, 0.4, 1e9, 8), ([1, 10], 25, 0, 1e9, 2),
     ([1, 1], 6, 3, 1e9, 1), ([1, 1], 50, 0, 1000, 1)],
)  # fmt: skip
def test_only_a_slow_rate_divides_the_model(steps, transfer, round_trip, elements, parts) -> None:
    assert parts_for(steps, transfer, round_trip, elements) == parts


def test_parts_follow_each_other_at_once_within_the_budget_for_own_work() -> None:
    assert seconds_between_rounds([1, 1], 48, 0, parts=8) == 6
    assert seconds_between_rounds([1, 1], 48, 2.4, parts=8) == pytest.approx(10)


def test_parts_are_equal_and_have_each_element_once_if_an_embedding_is_most_of_the_model() -> None:
    shapes = {"embedding": (5000, 16), "positions": (1, 300, 16), "scale": (), "none": (0, 4), "bias": (7,)}
    tensors = {name: torch.zeros(shape) for name, shape in shapes.items()}
    sizes = [
        sum(view.add_(1).numel() for view in Cut(tensors, rows_of(shapes, k, k + 1, 8)).values()) for k in range(8)
    ]
    assert all((tensor == 1).all() for tensor in tensors.values())
    assert max(sizes) - min(sizes) <= 2 * 16


def test_a_step_leaves_it_to_the_helper_thread_to_ask_for_other_ranks() -> None:
    def body(rank: Rank) -> Any:
        askers = []
        store = SimpleNamespace(check=lambda keys: not askers.append(threading.current_thread()))
        rendezvous = Rendezvous(store, rank.coordinator, "0", lambda: (0,), False)
        until(rendezvous.is_called)
        rendezvous.close()
        return threading.current_thread() in askers

    assert run_ranks(1, body) == [False]


@pytest.mark.parametrize(
    ("ranks", "elements", "transfer", "own", "measured", "code"),
    [(2, 1e9, 10, 0, 0, 0), (2, 1e9, 50, 0, 0, 3), (2, 1e9, 200, 0, 3, 15), (2, 1e9, 1e4, 0, 0, 31),
     (2, 1e9, 0, 0, 15, 7), (2, 1e9, 0, 0, 3, 0), (2, 1e9, 50, 3, 0, 0), (4, 1e9, 50, 0, 0, 7), (4, 1e9, 0, 0, 7, 0),
     (2, 1e5, 200, 0, 0, 0), (64, 1e9, 200, 0, 0, 0), (1, 1e9, 200, 0, 0, 0)],
)  # fmt: skip
def test_the_widest_code_that_keeps_the_parts_going_round(ranks, elements, transfer, own, measured, code):
    assert code_for(ranks, elements, transfer / (4.25 * elements), 1.0, own, measured) == code


def test_the_code_follows_the_link_and_a_burst_that_passes_at_once_does_not_bring_back_4_bits():
    timer, codes = Timer(ranks=2, chooses_code=True), []
    timer.elements, timer._durations = 2**20, [1.0]
    for transfer in [200] * 12 + [10] * 20 + [50] * 6:
        codes.append(code := timer.code)
        first, end = timer.next_range()
        timer.met(0.0, [report := timer.report() | {"range": [first, end]}] * 2, report)
        bits = bits_sent(code, 2) * (end - first) / 8
        timer.note_link(code, round(bits * 2**17), 0 if len(codes) in (6, 7) else transfer * bits / 4.25)
    assert [code for code, _ in groupby(codes)] == [3, 15, 7, 15, 7, 3, 0, 3]
