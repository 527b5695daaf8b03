"""A rank whose DataLoader blocks forever, in real runs."""

import logging
import multiprocessing
import os
import signal
import threading
from datetime import timedelta

import pytest
import torch
from helpers.failing_fits import at, fitting
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.forked_ranks import run_processes
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import SCHEMES, strategy_of
from helpers.waiting import LIMIT, until
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader, Dataset

from lightning_gossip.coordination import watchdog
from lightning_gossip.host.hung_thread import current_frame, module_of

pytestmark = [pytest.mark.forks, pytest.mark.faults]

TIMEOUT = timedelta(seconds=LIMIT)


@pytest.fixture
def hangs(monkeypatch):
    """Return an event that makes time pass quickly for rank 1's watchdog, so that no limit has to be short."""
    event, advance = multiprocessing.Event(), watchdog.Watchdog.advance
    event.ranks = [1]

    def quickly(self, seconds):
        return advance(self, LIMIT / 2 if event.is_set() and self._rank in event.ranks else seconds)

    monkeypatch.setattr(watchdog.Watchdog, "advance", quickly)
    return event


@pytest.fixture
def log(tmp_path):
    handler = logging.FileHandler(tmp_path / "log.txt")
    handler.close()  # each process opens the file for itself
    logging.getLogger("lightning_gossip").addHandler(handler)
    yield (tmp_path / "log.txt").read_text
    logging.getLogger("lightning_gossip").removeHandler(handler)
    handler.close()


def forever():
    threading.Event().wait()


def uninterruptibly():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    forever()


class Blocking(Dataset):
    def __init__(self, hangs, block=forever):
        self.samples, self.hangs, self.block, self.reads = regression(), hangs, block, 0

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        self.reads += 1
        if os.environ["LOCAL_RANK"] == "1" and self.reads == 13:
            self.hangs.set()
            self.block()
        return self.samples[index]


class Members(Recorder):
    def on_train_end(self, trainer, module):
        self.seen |= {"members": trainer.strategy.members, "changes": list(map(str, trainer.strategy.changes))}


def train(folder, dataset, scheme="elastic", workers=0, **options):
    torch.save(None, folder / "rank_1.pt")
    strategy = strategy_of(scheme, timeout=TIMEOUT, load_balancing=False, **options)
    data = {"train": DataLoader(dataset, 4, num_workers=workers), "val": DataLoader(regression(), 4)}
    extras = {"logger": CSVLogger(folder), "enable_checkpointing": True, "recorder": Members(folder)}
    return fit(folder, Linear(), strategy, devices=3, max_epochs=2, **data, **extras)


@pytest.mark.cases("elastic-0-forever")
@pytest.mark.parametrize(
    ("scheme", "workers", "block"),
    [
        *((name, 0, forever) for name in ("elastic", "asynchronous", "diloco", "local sgd, auto", "downpour")),
        ("local sgd", 1, forever),
        ("elastic", 0, uninterruptibly),
    ],
)
def test_the_others_continue_without_a_rank_that_hangs(tmp_path, monkeypatch, hangs, log, scheme, workers, block):
    monkeypatch.setattr(watchdog, "GRACE", 0 if block is uninterruptibly else LIMIT)
    first, hung, last = train(
        tmp_path, Blocking(hangs, block), scheme, workers, min_replicas=2, progress_timeout=TIMEOUT
    )
    assert hung is None
    assert first["members"] == last["members"] == (0, 2)
    [change] = first["changes"]
    assert "it has made no progress" in change
    torch.testing.assert_close(first["state"], last["state"], rtol=0, atol=0)
    assert "Its stack" in log()
    assert ("could not be interrupted" in log()) == (block is uninterruptibly)


@pytest.mark.long
def test_without_min_replicas_the_run_stops_with_the_cause(tmp_path, hangs):
    with pytest.raises(Exception, match=r"rank 1 .* it has made no progress .* in forever"):
        train(tmp_path, Blocking(hangs), progress_timeout=TIMEOUT)


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["elastic", "asynchronous", "diloco", "local sgd, auto", "downpour"])
def test_by_default_the_rank_is_named_and_may_still_continue(tmp_path, hangs, log, scheme):
    hangs.ranks = [0, 1, 2]
    expected = ["rank 0 has waited", "rank 2 has waited", "s: rank 1 has made no progress", "in __getitem__"]
    dataset = Blocking(hangs, lambda: until(lambda: all(text in log() for text in expected), look=0.1))
    assert [seen["members"] for seen in train(tmp_path, dataset, scheme, min_replicas=2)] == [(0, 1, 2)] * 3


@pytest.mark.long
def test_a_custom_loop_continues_too(tmp_path, hangs):
    def body(rank):
        with SCHEMES["local sgd"].loop(torch.nn.Linear(2, 1), min_replicas=1, progress_timeout=TIMEOUT) as replicas:
            for step in range(8):
                with replicas.step():
                    if (rank, step) == (1, 3):
                        hangs.set()
                        forever()
        return replicas.members, signal.getsignal(signal.SIGURG)

    healthy, hung = run_processes(tmp_path, 2, body, expect_errors=True)
    assert healthy == ((0,), signal.SIG_DFL)
    assert "NoProgress: rank 1 has failed" in hung


@pytest.mark.long
def test_a_rank_that_waits_for_its_sibling_in_the_backward_pass_is_not_blamed(tmp_path, monkeypatch):
    sibling_is_overdue, advance = multiprocessing.Event(), watchdog.Watchdog.advance

    def in_turn(self, seconds):
        """Let rank 2 exceed `progress_timeout` in the backward pass, and only then rank 3."""
        progress = self._progress()
        if self._rank == 2 and self._stalled >= LIMIT:
            sibling_is_overdue.set()
        elif self._rank == 2 and progress.step == 3:
            is_in_backward = module_of(current_frame(progress.thread)).startswith("torch.autograd")
            seconds = LIMIT if is_in_backward else seconds
        elif self._rank == 3 and sibling_is_overdue.is_set():
            seconds = LIMIT
        return advance(self, seconds)

    monkeypatch.setattr(watchdog.Watchdog, "advance", in_turn)
    options = {"replica_size": 2, "progress_timeout": TIMEOUT}
    run_nodes(tmp_path, "aabb", fitting(at(2, lambda _: forever(), "on_before_backward", (3,)), options=options))
    assert sibling_is_overdue.is_set()
    for rank in range(3):
        assert "rank 3 stopped at step 3: it has made no progress" in logs_of(tmp_path, rank)
