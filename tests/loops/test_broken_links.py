"""With ``min_replicas``, a link to a live partner breaks."""

import threading
from datetime import timedelta

import pytest
import torch
from helpers.forked_ranks import run_processes
from helpers.proxied_links import ProxiedLinks
from helpers.rejoin_common import let_all_come_soon
from helpers.thread_replicas import run_loops
from helpers.waiting import LIMIT, TIMEOUT, until

from lightning_gossip import Gossip, LocalSGD
from lightning_gossip.coordination.elastic import failure_detection
from lightning_gossip.exchange.asynchronous import peers
from lightning_gossip.exchange.gossip import broken_links
from lightning_gossip.transport.pairwise.channels import Channel

pytestmark = [pytest.mark.slow, pytest.mark.faults]

OVER_LINKS = {"period": 4, "shared_memory": False}


def break_links(loop):
    exchange = loop.replicas._run.exchange
    for link in (getattr(exchange, "transport", None) or exchange.reducer).links._links.values():
        link._give_up()


@pytest.mark.cases("elastic")
@pytest.mark.parametrize(
    ("ranks", "options"),
    [(2, {}), (2, {"variant": "pull"}), (2, {"variant": "push", "delay": 2}), (4, {"overlap": False})],
    ids=["elastic", "pull", "push", "four ranks"],
)
def test_gossip_goes_on_without_a_barrier_of_the_script(ranks, options):
    def body(loop):
        loop.train(19)
        if loop.rank == 1:
            break_links(loop)
        while not loop.replicas._membership.actions.number and loop.replicas.steps < 2000:
            loop.train(1)
        before = loop.replicas.stats.exchanges
        loop.train(40)
        return loop.replicas.stats.exchanges - before, loop.replicas.stats

    later, stats = zip(*run_loops(ranks, body, Gossip, **OVER_LINKS, **options), strict=True)
    assert min(later) >= 9
    assert stats[1].skipped > 0 == stats[1].failed_in_a_row


@pytest.mark.cases("snapshot after the step")
@pytest.mark.parametrize(
    "options",
    [{"period": 1}, {"period": 1, "overlap": False}, {"period": 2, "delay": 1}],
    ids=["snapshot before the step", "snapshot after the step", "delay"],
)
def test_a_busy_rank_stops_no_other_one_and_is_reconnected_afterwards(monkeypatch, options):
    loops, is_busy, steps = {}, threading.Event(), 30
    passed = {0: threading.Event(), 1: threading.Event()}

    def expire_timeouts():
        """Fail every link that waits, as `timeout` does: also one to a rank that itself waits for the busy one."""
        for rank in passed:
            if loops[rank].replicas._membership.actions.called:
                return True
            for link in list(loops[rank].replicas._run.exchange.transport.links._links.values()):
                if link._running is not None:
                    link.fail("it stayed silent")
        return all(event.is_set() for event in passed.values())

    def body(loop):
        loops[loop.rank] = loop
        replicas, actions = loop.replicas, loop.replicas._membership.actions
        loop.train(19)
        replicas.wait_for_all()
        if loop.rank == 2:
            with replicas.step():
                is_busy.set()
                until(expire_timeouts, look=0.05)
                assert not actions.called, "the others would wait for this rank"
        else:
            assert is_busy.wait(LIMIT)
            loop.train(steps)
            passed[loop.rank].set()
        while not actions.number:
            loop.train(1)
        before = replicas.stats.exchanges, replicas.stats.skipped
        loop.train(20)
        return replicas.stats.exchanges - before[0], replicas.stats.skipped - before[1]

    let_all_come_soon(monkeypatch, broken_links)
    monkeypatch.setattr(failure_detection, "_LOG_ENTRY_SECONDS", 0)
    exchanges, skipped = zip(*run_loops(3, body, Gossip, shared_memory=False, **options), strict=True)
    assert min(exchanges) > 0 == max(skipped)


@pytest.mark.long
def test_a_rank_without_data_does_not_keep_the_others_from_reconnecting(monkeypatch):
    def body(loop):
        membership = loop.replicas._membership
        loop.train(10)
        while loop.rank < 2 and not membership.actions.number:
            loop.train(1)
            if loop.replicas.steps == 30:
                break_links(loop)
        membership.wait_for_all("the last batches", membership.actions.run)
        return membership.actions.number

    let_all_come_soon(monkeypatch, broken_links)
    assert run_loops(3, body, Gossip, period=1, shared_memory=False) == [1] * 3


@pytest.mark.long
def test_a_discarded_round_is_counted():
    def body(loop):
        loop.train(10)
        loop.replicas.wait_for_all()
        if loop.rank == 1:
            break_links(loop)
        loop.train(30)
        return loop.replicas.stats.exchanges, loop.replicas.stats.skipped, loop.replicas.stats.failed_in_a_row

    assert run_loops(2, body, LocalSGD, period=4) == [(9, 1, 0)] * 2


@pytest.mark.long
@pytest.mark.parametrize("steps", [4, 16], ids=["a barrier after each exchange", "few barriers"])
def test_partners_that_cannot_reconnect_warn_once_with_the_cause(monkeypatch, caplog, steps):
    def unreachable(*_):
        raise RuntimeError("no route to host")

    def body(loop):
        while not all(loop.replicas.gather(f"Rank {loop.rank} has missed 3" in caplog.text)):
            loop.train(steps)
        return loop.replicas.stats.failed_in_a_row

    monkeypatch.setattr(Channel, "trade", unreachable)
    assert min(run_loops(2, body, Gossip, **OVER_LINKS)) >= 3
    assert caplog.text.count("which is alive: no route to host") == 2


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize("fault", ["reset", "forget"])
def test_the_process_group_is_replaced_too(tmp_path, fault):
    def body(rank):
        proxy, model = ProxiedLinks("group") if rank else None, torch.nn.Linear(64, 64)
        lost_after = timedelta(seconds=8)  # not a hang guard
        with Gossip(model, min_replicas=1, timeout=TIMEOUT, lost_after=lost_after) as replicas:
            replicas.gather(torch.ones(1))
            if proxy:
                proxy.inject(fault)
            return [int(each) for each in replicas.gather(torch.tensor(rank))]

    assert run_processes(tmp_path, 2, body) == [[0, 1]] * 2


def test_an_asynchronous_request_that_is_withdrawn_after_its_link_has_failed_blocks_no_later_one(monkeypatch):
    request, failed, done = peers.PeerExchanges._request, set(), set()

    def failing_once(self, *arguments):
        if self not in failed:
            failed.add(self)
            raise RuntimeError("Connection reset by peer")
        request(self, *arguments)

    def body(loop):
        def step():
            loop.train(1)
            if loop.replicas.stats.exchanges >= 2:
                done.add(loop.rank)
            return len(done) == 2

        until(step, look=0.02)

    monkeypatch.setattr(peers, "ANSWER_TIMEOUT", 0.3)  # less than a rank waits to hear that its partner is lost
    monkeypatch.setattr(peers.PeerExchanges, "_request", failing_once)
    monkeypatch.setattr(peers.PeerExchanges, "greet", lambda *_: None)
    run_loops(2, body, Gossip, asynchronous=True)
    assert len(failed) == 2
