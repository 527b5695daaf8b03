"""The all-reduce in two levels: its result, the bytes that leave a node, and the memory that a node's ranks share."""

import errno
import gc
import os
import queue
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from helpers.threaded_ranks import run_ranks
from helpers.waiting import LIMIT, until
from torch import nn

from lightning_gossip.compression.sparse_sign import SparseSign
from lightning_gossip.exchange.rounds.aggregation import MeanOver
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.transport import node_memory
from lightning_gossip.transport.all_reduce import AllReduce
from lightning_gossip.transport.interface import PartnerLost
from lightning_gossip.transport.link import Link
from lightning_gossip.transport.medium import Medium
from lightning_gossip.transport.node_memory import NodeMemory
from lightning_gossip.transport.pairwise import shared_memory
from lightning_gossip.transport.reduce_scatter import Collective, buffer_bytes, by_node, parts_among

LAYOUTS = [
    "aa",
    "ab",
    "aaa",
    "abc",
    "aabb",
    "abab",
    "aab",
    "aaaab",
    "aaaabbb",
    "aabbcc",
    "aaaaaabbbbbc",
    "a" * 8 + "b" * 8,
]
CPU = torch.device("cpu")


class Queues(Medium):
    """Carries bytes between threads, and counts them for each pair of ranks."""

    def __init__(self, rank, queues, counts):
        self.rank, self.queues, self.counts = rank, queues, counts

    def buffer(self, nbytes):
        return torch.full((nbytes,), 255, dtype=torch.uint8)

    def swap(self, transfers):
        for transfer in transfers:
            self.queues[self.rank, transfer.partner].put(transfer.outgoing.clone())
            self.counts[self.rank, transfer.partner] += len(transfer.outgoing)
        for transfer in transfers:
            arrived = self.queues[transfer.partner, self.rank].get(timeout=LIMIT)
            assert len(arrived) == len(transfer.incoming)
            transfer.incoming.copy_(arrived)


def collect(layout, values, gathers=False):
    """Return each rank's buffer, and the bytes that each node has sent to the others."""
    ranks = range(len(layout))
    nodes = by_node(ranks, layout)
    queues = {(a, b): queue.SimpleQueue() for a in ranks for b in ranks}
    counts = defaultdict(int)
    flat = FlatLayout({"x": values[0]})

    def run(rank):
        sent = torch.zeros(flat.nbytes, dtype=torch.uint8)
        sent[: values[rank].nbytes] = values[rank].view(torch.uint8)
        medium = Queues(rank, queues, counts)
        buffer = medium.buffer(len(layout) * len(sent) if gathers else buffer_bytes(len(sent), parts_among(nodes)))
        Collective(rank, nodes, sent, buffer, None if gathers else MeanOver(flat)).run(medium, medium)
        return buffer.view(torch.float64)

    with ThreadPoolExecutor(len(layout)) as pool:
        buffers = list(pool.map(run, ranks, timeout=LIMIT))
    left = Counter()
    for (source, target), nbytes in counts.items():
        left[layout[source]] += nbytes * (layout[source] != layout[target])
    return buffers, left


@pytest.mark.parametrize("numel", [1, 9, 1000])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_all_ranks_get_the_same_bits_of_the_mean_over_ranks(layout, numel):
    values = torch.randn(len(layout), numel, dtype=torch.float64)
    buffers, _ = collect(layout, values)
    torch.testing.assert_close(buffers[0][:numel], values.mean(dim=0), rtol=0, atol=1e-14)
    assert all(torch.equal(buffer[:numel], buffers[0][:numel]) for buffer in buffers)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_node_sends_as_much_as_one_rank_of_a_ring_of_nodes(layout):
    values = torch.randn(len(layout), 8 * 144, dtype=torch.float64)
    _, left = collect(layout, values)
    nodes = len(set(layout))
    assert left == dict.fromkeys(layout, 2 * values[0].nbytes * (nodes - 1) // nodes)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_gathered_payload_crosses_once_to_each_other_node(layout):
    values = torch.randn(len(layout), 16, dtype=torch.float64)
    buffers, left = collect(layout, values, gathers=True)
    for rank, buffer in enumerate(buffers):
        others = [other for other in range(len(layout)) if other != rank]
        assert torch.equal(buffer.view_as(values)[others], values[others])
    assert left == {node: layout.count(node) * (len(set(layout)) - 1) * values[0].nbytes for node in layout}


# -- rounds over links and shared memory -------------------------------------------------------------------------------


@pytest.fixture
def shares_all(monkeypatch):
    monkeypatch.setattr(node_memory, "LEAST_BYTES", 1)


def train(layout, steps=6, size=9000, diverges=None, **options):
    """Return each rank's weights, global parameters and stats after some rounds."""

    def body(rank):
        model = {name: nn.Parameter(torch.zeros(size)) for name in ("a.p", "b.p")}
        reducer = AllReduce(rank.links, rank.coordinator, nodes=layout)
        rounds = Rounds(rank.rank, rank.world_size, 2, OuterStep(0.7, 0.9), reducer, lambda: model, **options)
        rank.clock = lambda: rounds.step
        generator = torch.Generator().manual_seed(rank.rank)
        for step in range(steps):
            rounds.begin_step()
            for parameter in model.values():
                parameter.detach().add_(torch.randn(size, generator=generator))
            if diverges == (rank.rank, step):
                model["b.p"].detach()[-1] = torch.inf
            rounds.end_step()
        rounds.finish()
        rank.coordinator.barrier("the end")
        common = torch.cat(list(rounds.global_parameters.values()))
        rounds.close()
        return torch.cat(list(model.values())).detach(), common, rounds.stats

    return run_ranks(len(layout), body)


def assert_same_bits(ones, others):
    for one, other in zip(ones, others, strict=True):
        assert torch.equal(one[0], other[0])
        assert torch.equal(one[1], other[1])


@pytest.mark.linux
@pytest.mark.parametrize("wire_dtype", [None, torch.bfloat16, torch.int4, SparseSign(3)], ids=str)
def test_one_node_has_the_bits_of_one_rank_on_each(shares_all, wire_dtype):
    assert_same_bits(train("aaa", wire_dtype=wire_dtype), train("abc", wire_dtype=wire_dtype))


def test_error_feedback_has_the_same_bits_on_any_nodes():
    assert_same_bits(train("aabab", wire_dtype=SparseSign(3)), train("abcde", wire_dtype=SparseSign(3)))


@pytest.mark.parametrize(
    ("options", "tolerance"),
    [
        ({"overlap": False}, 1e-6),
        ({"delay": 1, "fragments": 2}, 1e-6),
        ({"wire_dtype": torch.bfloat16}, 0.01),
        ({"wire_dtype": torch.int8}, 0.02),
    ],
    ids=str,
)
def test_unequal_nodes_make_the_rounds_of_single_ranks(shares_all, options, tolerance):
    found = train("aaab", **options)
    expected = train("abcd", **options)
    for (weights, common, _), (alone, _, _) in zip(found, expected, strict=True):
        assert torch.equal(common, found[0][1])
        assert (weights - alone).norm() <= tolerance * alone.norm()


@pytest.mark.linux
@pytest.mark.parametrize("fault", ["none", "no memory", "one has none", "out of reach"])
def test_a_nodes_ranks_use_links_only_for_what_they_cannot_read(monkeypatch, fault):
    expected = train("aabb", size=2**18)
    on_links = Counter()
    swap, create, created = Link.swap, shared_memory.memfd_create, []

    def counting(link, outgoing, *rest):
        if outgoing is not None and len(outgoing) > 100:
            on_links[link.own, link.peer] += len(outgoing)
        swap(link, outgoing, *rest)

    def creating(name):
        created.append(name)
        if fault == "no memory" or (fault == "one has none" and len(created) == 1):
            raise OSError(errno.ENOSYS, "Function not implemented")
        return create(name)

    monkeypatch.setattr(Link, "swap", counting)
    monkeypatch.setattr(shared_memory, "memfd_create", creating)
    if fault == "out of reach":
        monkeypatch.setattr(shared_memory.Address, "path", "/proc/0/fd/0")
    assert_same_bits(train("aabb", size=2**18), expected)
    within = [pair for pair in on_links if int(pair[0][-1]) // 2 == int(pair[1][-1]) // 2]
    assert len(within) == {"none": 0, "one has none": 1}.get(fault, 4)
    assert on_links["rank0", "rank2"] + on_links["rank1", "rank3"] == 3 * 2**21, "one model in each of three rounds"


@pytest.mark.parametrize("wire_dtype", [None, torch.int4], ids=str)
@pytest.mark.parametrize("culprit", [0, 3, 4])
def test_one_infinite_value_drops_the_round_on_all_nodes(shares_all, culprit, wire_dtype):
    found = train("aaabb", diverges=(culprit, 2), nonfinite="heal", wire_dtype=wire_dtype)
    for rank, (weights, common, stats) in enumerate(found):
        assert (stats.exchanges, stats.skipped, stats.healed) == (2, 1, rank == culprit)
        assert weights.isfinite().all()
        assert torch.equal(common, found[0][1])


def test_the_rank_that_is_silent_is_named_and_not_one_that_waits_for_it():
    def body(rank):
        model = {"p": nn.Parameter(torch.zeros(1000))}
        reducer = AllReduce(rank.links, rank.coordinator, nodes="aabb")
        rounds = Rounds(rank.rank, 4, 1, OuterStep(), reducer, lambda: model)
        rank.clock = lambda: rounds.step
        for _ in range(1 if rank.rank == 3 else 2):
            rounds.begin_step()
            rounds.end_step()
        until(lambda: rank.coordinator.stopped)

    errors = run_ranks(4, body, timeout=timedelta(seconds=3), expect_errors=True)
    assert {error.partner for error in errors if isinstance(error, PartnerLost)} == {3}


# -- the memory --------------------------------------------------------------------------------------------------------


def shared_files():
    gc.collect()
    links = [os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()]
    maps = Path("/proc/self/maps").read_text()
    return sum("memfd:lightning_gossip" in link for link in links), maps.count("memfd:lightning_gossip")


@pytest.mark.linux
def test_a_reader_releases_a_buffer_that_its_owner_has_replaced(shares_all):
    descriptors, mappings = shared_files()
    owner, reader = NodeMemory(), NodeMemory()
    for value in range(5):
        buffer = owner.buffer(10_000, CPU).fill_(value)
        assert reader.find(owner.offer(buffer[64:128]), 64).tolist() == [value] * 64
    assert shared_files() == (descriptors + 1, mappings + 2)
    del buffer
    reader.close()
    assert shared_files() == (descriptors, mappings)


@pytest.mark.linux
def test_an_offer_that_does_not_fit_its_buffer_is_not_read(shares_all):
    owner = NodeMemory()
    buffer = owner.buffer(10_000, CPU)
    assert NodeMemory().find(owner.offer(buffer[9000:]), 1001) is None
    assert NodeMemory().find(owner.offer(torch.zeros(100, dtype=torch.uint8)), 100) is None
    forged = owner.offer(buffer)
    forged[16] ^= 1  # another token, as for the same process number on another host
    assert NodeMemory().find(forged, 100) is None
