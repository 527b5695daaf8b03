"""Gossip's links, threads and buffers do not grow with the number of partners that a rank has met."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT, until
from torch.distributed import HashStore

from lightning_gossip import Gossip
from lightning_gossip.exchange.gossip import scheme
from lightning_gossip.transport import listener

RANKS, KEPT = 6, 2

pytestmark = pytest.mark.slow


def on_ranks(body, **options):
    store = HashStore()

    def run(rank):
        model = torch.nn.ParameterList([torch.zeros(8, dtype=torch.float64)])
        place = {"store": store, "rank": rank, "world_size": RANKS, "min_replicas": RANKS, "lost_after": LOST_AFTER}
        with Gossip(model, timeout=TIMEOUT, **place, **options) as gossip:
            return body(gossip, model[0].data.add_(rank))

    with ThreadPoolExecutor(RANKS) as pool:
        return list(pool.map(run, range(RANKS), timeout=2 * LIMIT))


@pytest.fixture
def await_links():
    earlier = set(threading.enumerate())  # a link to a rank that another test has killed may still be connecting

    def links():
        return sum(thread.name.startswith("link-") for thread in set(threading.enumerate()) - earlier)

    def wait(gossip, most):
        gossip.wait_for_all()
        until(lambda: links() <= RANKS * most)

    return wait


@pytest.mark.cases("False")
@pytest.mark.parametrize("shared_memory", [False, True])
def test_synchronous_gossip_closes_idle_links_with_the_same_result(monkeypatch, await_links, shared_memory):
    def body(gossip, weight):
        start = gossip.state_dict()
        for steps in (6, 14):
            gossip.load_state_dict(start)
            for _ in range(steps):
                with gossip.step():
                    weight.cos_()
        await_links(gossip, scheme.KEPT_LINKS + 1)
        return weight

    expected = on_ranks(body, shared_memory=shared_memory)
    monkeypatch.setattr(scheme, "KEPT_LINKS", KEPT)
    torch.testing.assert_close(on_ranks(body, shared_memory=shared_memory), expected, rtol=0, atol=0)


@pytest.mark.cases("elastic")
@pytest.mark.parametrize("variant", ["elastic", "pull", "push"])
def test_asynchronous_gossip_closes_the_least_recently_used_links(monkeypatch, await_links, variant):
    monkeypatch.setattr(listener, "KEPT_LINKS", KEPT)
    done = set()

    def body(gossip, weight):
        peers, failures = gossip._run.exchange._partners, []
        fail, peers._fail = peers._fail, lambda *args: (failures.append(args), fail(*args))

        def step():
            with gossip.step():
                if gossip.stats.exchanges >= 8:
                    done.add(gossip)
            return len(done) == RANKS

        until(step, look=0.02)
        await_links(gossip, 2 * KEPT)
        until(lambda: len(peers.buffers._on_host) <= 3)
        assert not failures
        return weight[0].item()

    weights = on_ranks(body, asynchronous=True, variant=variant)
    assert variant != "elastic" or sum(weights) == pytest.approx(sum(range(RANKS)))
