"""Plain loops whose ranks have different batch sizes."""

import os
import signal
import time

import pytest
import torch
import torch.distributed as dist
from helpers.forked_ranks import fork, run_processes
from helpers.ports import free_port
from helpers.waiting import TIMEOUT, until
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import LocalSGD
from lightning_gossip.coordination.store.server import listen

pytestmark = pytest.mark.forks

ROWS = 45


def epoch_of(replicas, size, epoch, each_step=lambda: None, rows=ROWS, **options):
    """Train an epoch, and return the rows of its batches."""
    trained = []
    for batch in replicas.batches(DataLoader(range(rows), size, shuffle=True, **options), epoch):
        with replicas.step():
            each_step()
        trained.append(batch.tolist())
    return trained


def rows_in(ranks):
    return sorted(row for batches in ranks for batch in batches for row in batch)


@pytest.mark.cases("auto")
@pytest.mark.parametrize("period", ["auto", 2])
def test_ranks_divide_the_rows_of_each_step_and_resume_with_other_sizes(tmp_path, period):
    def body(rank):
        torch.manual_seed(rank)
        with LocalSGD(nn.Linear(1, 1), period) as replicas:
            epochs = [epoch_of(replicas, (6, 2)[rank], 0), epoch_of(replicas, (6, 3)[rank], 1, drop_last=True)]
            replicas.save(tmp_path / "saved")
        with LocalSGD(nn.Linear(1, 1), period) as replicas:
            replicas.load(tmp_path / "saved")
            return [*epochs, epoch_of(replicas, (1, 10)[rank], 2)], replicas.steps, replicas.progress

    (fast, *counts), (slow, *same) = run_processes(tmp_path, 2, body)
    assert counts == same == [6 + 5 + 5, 3]
    assert [list(map(len, batches)) for batches in fast] == [[6] * 5 + [3], [6] * 5, [1] * 5]
    assert [list(map(len, batches)) for batches in slow] == [[2] * 6, [3] * 5, [10] * 4 + [1]]
    assert rows_in([fast[0], slow[0]]) == rows_in([fast[1], slow[1]]) == list(range(ROWS))
    assert rows_in([fast[2][:4], slow[2]]) == list(range(ROWS)), "the last step has one row, which both train"
    assert fast[0][0] != fast[1][0]


def test_rounds_count_the_rows_of_the_batches(tmp_path):
    def body(rank):
        with LocalSGD(nn.Linear(1, 1), "auto") as replicas:
            for epoch in range(1000):
                epoch_of(replicas, (6, 2)[rank], epoch, lambda: time.sleep(0.002), rows=80)
                if all(replicas.gather(bool(replicas.record))):
                    break
            return replicas.record[0]

    fast, slow = run_processes(tmp_path, 2, body)
    assert fast["samples"] == slow["samples"] == [6 * fast["posted"], 2 * slow["posted"]]


@pytest.mark.long
def test_ranks_with_other_rows_are_told(tmp_path):
    def body(rank):
        with LocalSGD(nn.Linear(1, 1), "auto") as replicas:
            epoch_of(replicas, (6, 2)[rank], 0, rows=ROWS + rank)

    assert all("have different batches" in error for error in run_processes(tmp_path, 2, body, expect_errors=True))


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize(("before", "after"), [(2, 2), (2, 1), (6, 2)], ids=["its size", "a smaller one", "on demand"])
def test_a_rank_is_lost_and_joins(tmp_path, before, after):
    port, rows = free_port(), 840

    def live(rank, size, dies=False):
        epoch, epochs = 0, {}
        place = {"store": dist.TCPStore("127.0.0.1", port), "rank": rank, "world_size": 2, "min_replicas": 1}

        def step():
            time.sleep(0.01)
            if dies and replicas.steps == 5:
                os.kill(os.getpid(), signal.SIGKILL)

        with LocalSGD(nn.Linear(1, 1), "auto", state=lambda: {"epoch": epoch}, **place) as replicas:
            for epoch in range((replicas.given or {"epoch": 0})["epoch"], 100):
                epochs[epoch] = epoch_of(replicas, size, epoch, step, rows)
                if any(replicas.gather(replicas.given is not None and len(epochs) == 2)):
                    break
        return epochs

    def become(number):
        if number == 2:
            store = listen("127.0.0.1", port, TIMEOUT)
            until(lambda: len(list(tmp_path.glob("*.pt"))) == 2 and store)
            return
        if number == 1:
            assert fork(lambda _: live(1, before, dies=True), 1) == [-signal.SIGKILL]
        torch.save(live(number, (6, after)[number]), tmp_path / f"{number}.pt")

    assert fork(become, 3) == [0, 0, 0]
    first, joined = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    at, whole = joined
    assert {len(batch) for batch in joined[at]} == {after}
    assert at > 0 or len(set(trained := rows_in([first[at], joined[at]]))) == len(trained)
    assert rows_in([first[whole], joined[whole]]) == list(range(rows))
    assert len(first[whole]) == len(joined[whole]) == -(-rows // (6 + after))
