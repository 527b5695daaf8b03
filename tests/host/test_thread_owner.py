"""A run ends its threads together, and names those that survive."""

import threading
from contextlib import nullcontext

import pytest
from helpers.forked_fit import Linear, fit, regression
from helpers.leaked_threads import no_leaked_threads, package_threads, still_running
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT
from torch.utils.data import DataLoader

from lightning_gossip import GossipMonitor, RankTensorBoardLogger
from lightning_gossip.host.helper_thread import HelperThread, ThreadOwner, in_thread
from lightning_gossip.trainer.launch import launchers


def test_all_threads_are_asked_before_any_is_awaited(caplog):
    owner, asked = ThreadOwner("rank 3"), [threading.Event() for _ in range(3)]
    for event in asked:
        HelperThread(lambda: [each.wait(2 * LIMIT) for each in asked], "waits for all", event.set, owner)
    owner.close(LIMIT)
    assert not owner.running
    assert not caplog.text


def test_survivors_share_one_deadline_and_are_named(caplog, monkeypatch):
    owner, gate, waits, join = ThreadOwner("rank 3"), threading.Event(), [], HelperThread.join
    monkeypatch.setattr(HelperThread, "join", lambda self, seconds: (waits.append(seconds), join(self, 2 * seconds)))
    for name in ("first", "second", "third"):
        in_thread(lambda: gate.wait(LIMIT), name, owner)
    owner.close(0.05)
    gate.set()
    assert waits[1:] == [0, 0]
    (message,) = caplog.messages
    assert message.startswith("rank 3: these threads did not end within 0.05 s")
    assert message.endswith("first, second, third")


def test_a_thread_that_starts_too_late_is_asked_to_end():
    owner, asked = ThreadOwner("rank 0"), threading.Event()
    owner.close()
    HelperThread(lambda: asked.wait(LIMIT), "late", asked.set, owner)
    assert asked.is_set()


@pytest.mark.parametrize("is_owned", [True, False])
def test_the_fixture_finds_a_leaked_thread(is_owned):
    gate = threading.Event()

    def run():
        owner = ThreadOwner("rank 0")
        in_thread(lambda: gate.wait(LIMIT), "leaked", owner if is_owned else None)
        owner.close(0)

    with pytest.raises(AssertionError, match="leaked"), no_leaked_threads(0):
        run()
    gate.set()


class Failing(Linear):
    def on_train_epoch_end(self):
        if self.global_rank == 1:
            raise ValueError("on purpose")


@pytest.mark.forks
@pytest.mark.cases("asynchronous-Linear")
@pytest.mark.parametrize("module", [Linear, Failing])
@pytest.mark.parametrize("scheme", ["pull, links", "asynchronous", "diloco, auto", "downpour, two shards"])
def test_a_fit_leaves_no_thread_in_its_ranks(tmp_path, monkeypatch, scheme, module):
    """The fixture cannot see the threads of forked ranks."""
    strategy, launcher = strategy_of(scheme), launchers.ReplicaMultiProcessingLauncher
    run_rank = launcher._wrapping_function

    def checking(*args, **kwargs):
        try:
            return run_rank(*args, **kwargs)
        finally:
            threads = [each for each in package_threads() if each.name != "metrics"]  # the logger outlives the run
            (tmp_path / f"threads_{strategy.global_rank}").write_text(" ".join(still_running(threads)))

    monkeypatch.setattr(launcher, "_wrapping_function", checking)  # a forked rank that fails gets no `teardown`
    options = {"logger": RankTensorBoardLogger(tmp_path), "callbacks": [GossipMonitor()], "max_epochs": 2}
    with pytest.raises(Exception, match="on purpose") if module is Failing else nullcontext():
        fit(tmp_path, module(), strategy, val=DataLoader(regression(), 4), **options)
    assert [(tmp_path / f"threads_{rank}").read_text() for rank in range(2)] == ["", ""]
