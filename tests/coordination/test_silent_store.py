"""A store that is cut off or stopped: no rank waits for it longer than its timeout, and the store ends too."""

import os
import re
import signal
import time
from datetime import timedelta
from functools import partial

import psutil
import pytest
from helpers.network_nodes import Machines, training
from helpers.waiting import LIMIT, until

from lightning_gossip.__main__ import main
from lightning_gossip.coordination.store.server import VARIABLE, connect
from lightning_gossip.coordination.store.watch import clone

pytestmark = [pytest.mark.forks, pytest.mark.faults]

TIMEOUT = 6  # not a hang guard


def start_store(machines):
    store = machines.fork(0, partial(main, ["store", "--host", machines.address(0), "--timeout", str(TIMEOUT)]))
    until(partial(machines.listening, 0), look=0.1)
    return store


def start_ranks(machines, strategy, **options):
    ranks = machines.nodes(training(machines.folder, strategy, nodes=2, **options), (1, 2), **{VARIABLE: "True"})
    machines.await_training(2)
    return ranks


@pytest.mark.long
@pytest.mark.parametrize("fault", ["cut off", "stopped"])
@pytest.mark.parametrize("min_replicas", [1, None])
@pytest.mark.parametrize("strategy", ["elastic", "asynchronous", "local sgd, every step", "downpour, every step"])
def test_all_processes_end(tmp_path, strategy, min_replicas, fault):
    with Machines(3, tmp_path) as machines:
        store = start_store(machines)
        ranks = start_ranks(machines, strategy, min_replicas=min_replicas, timeout=TIMEOUT)
        if fault == "stopped":
            os.kill(store.pid, signal.SIGSTOP)
        else:
            machines.set_link(0, up=False)
        began = time.monotonic()
        assert machines.exit_codes(ranks) == [1, 1]
        print(f"ranks ended after {time.monotonic() - began:.1f} s")
        for rank in ranks:
            assert re.search(f"store (at 10.77.0.1:29500 has not answered for|within) {TIMEOUT} s", rank.printed())
        os.kill(store.pid, signal.SIGCONT)
        assert machines.exit_codes([store]) == [0]
        print(f"store ended after {time.monotonic() - began:.1f} s")
        until(lambda: not any(map(machines.processes, range(3))), look=0.2)


@pytest.mark.cases("1-15")
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_a_signal_ends_ranks_that_wait_for_the_store(tmp_path, ending, min_replicas):
    with Machines(3, tmp_path) as machines:
        store = start_store(machines)
        ranks = start_ranks(machines, "elastic", min_replicas=min_replicas, timeout=4 * LIMIT)
        os.kill(store.pid, signal.SIGSTOP)
        (tmp_path / "enough").touch()  # the end of training needs the store
        assert machines.exit_codes(ranks, 1) == [None, None]
        for rank in ranks:
            os.kill(rank.pid, ending)
        assert None not in machines.exit_codes(ranks)


@pytest.mark.parametrize("first", [True, False])
def test_connecting_to_a_stopped_store_ends(tmp_path, first):
    def join():
        reach = partial(connect, machines.address(0), 29500, timedelta(seconds=2))
        if not first:
            reach = partial(clone, reach())
        (tmp_path / "ready").touch()
        until((tmp_path / "stopped").exists)
        reach()

    with Machines(2, tmp_path) as machines:
        store = start_store(machines)
        rank = machines.fork(1, join, **{VARIABLE: "True"})
        until((tmp_path / "ready").exists)
        os.kill(store.pid, signal.SIGSTOP)
        until(lambda: psutil.Process(store.pid).status() == psutil.STATUS_STOPPED)
        (tmp_path / "stopped").touch()
        assert machines.exit_codes([rank]) == [1]
        assert "has not answered for 2 s" in rank.printed()


@pytest.mark.long
def test_an_outage_of_the_store_is_no_silence_of_the_ranks(tmp_path):
    """One rank reaches the store again before the other, and finds a heartbeat that is older than `lost_after`."""
    with Machines(3, tmp_path) as machines:
        store = start_store(machines)
        ranks = start_ranks(machines, "elastic", min_replicas=2, lost_after=timedelta(seconds=10))  # not a hang guard
        os.kill(ranks[1].pid, signal.SIGSTOP)
        time.sleep(1.5)
        os.kill(store.pid, signal.SIGSTOP)
        time.sleep(12)
        os.kill(store.pid, signal.SIGCONT)
        time.sleep(1.5)
        os.kill(ranks[1].pid, signal.SIGCONT)
        machines.finish(ranks)
