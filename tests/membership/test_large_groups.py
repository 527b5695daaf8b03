"""Large groups and many links connect with few requests, and their collectives use no ring."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial, reduce
from pathlib import PurePath

import pytest
import torch
import torch.distributed as dist
from helpers.waiting import LIMIT, TIMEOUT
from torch.distributed import HashStore

from lightning_gossip.coordination import collectives
from lightning_gossip.membership.process_groups import OwnGroup
from lightning_gossip.transport.header import Header, Kind
from lightning_gossip.transport.inbox import InboxStore
from lightning_gossip.transport.link_pool import Links

SIZE = 11


class Asking:
    """A connection that records the keys of requests that have an answer."""

    def __init__(self, store):
        self.store, self.keys = store, set()

    def __getattr__(self, name):
        def request(key, *rest):
            if name not in ("set", "append"):
                self.keys.update([key] if isinstance(key, str) else key)
            return getattr(self.store, name)(key, *rest)

        return request


def on_all(body):
    with ThreadPoolExecutor(SIZE) as pool:
        return list(pool.map(body, range(SIZE)))


@pytest.fixture(scope="module")
def groups():
    store = HashStore()

    def connect(rank):
        group = OwnGroup(rank)
        group.asking = Asking(store)
        group.connect("test", tuple(range(SIZE)), (0,) * SIZE, group.asking, lambda: False, TIMEOUT)
        return group

    yield (made := on_all(connect))
    for group in made:
        group.destroy()


@pytest.fixture
def together(groups, monkeypatch):
    for ring in ("all_gather", "all_reduce", "all_gather_object"):
        monkeypatch.setattr(dist, ring, None)

    def run(body, rank):
        with collectives.over(groups[rank].group):
            return body(rank)

    return lambda body: on_all(partial(run, body))


def values_of(rank, count):
    return torch.randn(count, generator=torch.Generator().manual_seed(rank))


@pytest.mark.linux
def test_a_member_reads_all_addresses_from_one_key(groups):
    assert [len(group.asking.keys) for group in groups[1:]] == [1] * (SIZE - 1)


@pytest.mark.parametrize("shape", [(1,), (SIZE,), (501, 2)])
def test_an_all_reduce_sums_in_the_order_of_ranks(together, shape):
    tensors = [values_of(rank, shape) for rank in range(SIZE)]
    expected = reduce(torch.add, tensors)
    together(lambda rank: collectives.all_reduce_(tensors[rank]))
    assert all(torch.equal(tensor, expected) for tensor in tensors)


@pytest.mark.parametrize("source", [0, 4, SIZE - 1])
def test_the_source_of_a_broadcast_sends_one_copy(together, monkeypatch, source):
    tensors, sent, swap = [values_of(rank, 10_007) for rank in range(SIZE)], Counter(), dist.all_to_all_single

    def counted(received, outgoing, *splits, group):
        sent[group.rank()] += len(outgoing)
        swap(received, outgoing, *splits, group=group)

    monkeypatch.setattr(dist, "all_to_all_single", counted)
    together(lambda rank: collectives.broadcast_(tensors[rank], source))
    assert all(torch.equal(tensor, values_of(source, 10_007)) for tensor in tensors)
    assert sent[source] == 10_007 > max(sent.values()) - SIZE


def test_tensors_of_any_shape_and_dtype_are_gathered(together):
    tensors = [torch.tensor(True), torch.empty(0, 3), torch.arange(6).view(2, 3).T, torch.ones(3).bfloat16()]
    tensors += [values_of(rank, rank) for rank in range(len(tensors), SIZE)]
    for found in together(lambda rank: collectives.gathered_tensors(tensors[rank])):
        torch.testing.assert_close(found, tensors, rtol=0, atol=0)


def test_only_objects_that_need_pickle_are_left_to_torch(together, monkeypatch):
    values = [{"rank": (rank, b"\0"), "long": list(range(300 * rank))} for rank in range(SIZE)]
    assert together(lambda rank: collectives.gathered(values[rank])) == [values] * SIZE
    monkeypatch.undo()
    values[3] = PurePath("a")
    assert together(lambda rank: collectives.gathered(values[rank])) == [values] * SIZE


def test_all_links_of_a_process_connect_through_one_key():
    store, ranks = HashStore(), range(4)
    connections = [Asking(store) for _ in ranks]
    links = [Links(InboxStore(connections[rank], f"rank{rank}"), f"rank{rank}", TIMEOUT) for rank in ranks]

    def greet(link, rank):
        link.send(Header(Kind.STATE, rank, 0))
        header = link.receive_header()
        link.flush()
        return header.step

    for generation in (1, 2):
        pairs = {(a, b): links[a].to(f"rank{b}") for a in ranks for b in ranks if a != b}
        greeted = [link.submit(partial(greet, link, a)) for (a, _), link in pairs.items()]
        assert [each.result(LIMIT) for each in greeted] == [b for _, b in pairs]
        for each in links:
            each.reset(generation)
    for each in links:
        each.close()
    assert [connection.keys for connection in connections] == [{f"inbox/rank{rank}"} for rank in ranks]
