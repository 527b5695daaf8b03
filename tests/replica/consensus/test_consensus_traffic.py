"""What crosses the link for a consensus model, with ranks as threads: nothing, rounded differences, or the tensors."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
import torch.distributed as dist
from helpers.collective_bytes import count_collectives, here
from helpers.waiting import TIMEOUT
from torch import nn

from lightning_gossip.compression.select import codec_for
from lightning_gossip.compression.sparse_sign import SparseSign
from lightning_gossip.coordination.collectives import broadcast_, on_nodes, over
from lightning_gossip.replica.consensus import compressed_mean, mean
from lightning_gossip.replica.consensus.averaging import Averaging
from lightning_gossip.replica.consensus.model import Consensus
from lightning_gossip.replica.tensors import digest

SHAPES = {"wide": (200, 501), "turned": (300, 100), "bias": (100,)}


@pytest.fixture(autouse=True)
def counting(monkeypatch):
    """Count the bytes that a rank gives to collectives, in messages that are smaller than the tensors."""
    monkeypatch.setattr(compressed_mean, "MESSAGE", 3 * 2**13)
    monkeypatch.setattr(mean, "MESSAGE", 2**15)
    count_collectives(monkeypatch)


def on_ranks(ranks, body, nodes=()):
    store = dist.HashStore()

    def rank(number):
        group = dist.ProcessGroup(store, number, ranks)
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = TIMEOUT
        backend = dist.ProcessGroupGloo(store, number, ranks, options)
        group._set_default_backend(group.BackendType.GLOO)
        group._register_backend(torch.device("cpu"), group.BackendType.GLOO, backend)
        with over(group), on_nodes({group: nodes}):
            return body(number)

    with ThreadPoolExecutor(ranks) as pool:
        return list(pool.map(rank, range(ranks)))


def drawn(seed, dtype=torch.float32):
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=generator).to(dtype) for name, shape in SHAPES.items()}


def replica(rank, moved=0.01, dtype=torch.float32):
    """Return the reference, `drawn(100)`, plus noise of this rank; one tensor is transposed in rank 1's memory."""
    values = {name: (drawn(100)[name] + moved * noise).to(dtype) for name, noise in drawn(rank).items()}
    if rank == 1:
        values["turned"] = values["turned"].T.contiguous().T
    return nn.ParameterDict(values)


def builder(module, wire_dtype=torch.int4, weight=1.0, reference=None, number=None):
    consensus = Consensus(module)
    reference = drawn(100) if reference is None else reference
    consensus.averaging = Averaging(lambda: weight, number, lambda: (reference, codec_for(wire_dtype)), keeps=True)
    return consensus


def built(consensus):
    """Return the consensus model, and the bytes that it took, in models of float32."""
    here.sent = 0
    consensus.build()
    consensus.enter()
    values = {name: p.detach().clone() for name, p in consensus._module.items()}
    consensus.leave()
    return values, here.sent / sum(4 * p.numel() for p in values.values())


def common(results):
    """Return the model that all ranks have, bit for bit, and the most that one has sent."""
    (first, _), *others = results
    for values, _ in others:
        assert all(values[name].double().numpy().tobytes() == first[name].double().numpy().tobytes() for name in first)
    return first, max(sent for _, sent in results)


def exact(name, weights, **kwargs):
    stacked = np.stack([replica(rank, **kwargs)[name].detach().double().numpy() for rank in range(len(weights))])
    return np.average(stacked, axis=0, weights=weights)


def in_blocks(values, levels):
    flat = np.pad(values.ravel(), (0, -values.size % 128)).reshape(-1, 128)
    scale = np.abs(flat).max(axis=1, keepdims=True) / np.float32(levels)
    return (np.round(flat / scale) * scale).ravel()[: values.size].reshape(values.shape)


@pytest.mark.parametrize(("weights", "dtype"), [((1, 1), torch.float32), ((3, 1), torch.bfloat16), ((1, 0, 3), None)])
def test_four_bits_equal_their_formula(weights, dtype):
    dtype = dtype or torch.float32
    results = on_ranks(len(weights), lambda rank: built(builder(replica(rank, dtype=dtype), weight=weights[rank])))
    values, sent = common(results)
    assert sent < (0.15 if len(weights) == 2 else 0.2)
    for name in ("wide", "turned"):
        start = drawn(100)[name].numpy()
        moves = [replica(rank, dtype=dtype)[name].detach().float().numpy() - start for rank in range(len(weights))]
        total = sum(in_blocks(move, 7) * np.float32(w / sum(weights)) for move, w in zip(moves, weights, strict=True))
        expected = start + (total if len(weights) == 2 else in_blocks(total, 7))
        assert torch.equal(values[name], torch.from_numpy(expected).to(dtype))
    np.testing.assert_allclose(values["bias"].double(), exact("bias", weights, dtype=dtype), torch.finfo(dtype).eps)


@pytest.mark.parametrize(
    ("wire_dtype", "moved", "bytes_", "error"),
    [
        (torch.int8, 0.01, 0.26, 1e-4),
        (torch.bfloat16, 0.01, 0.5, 2e-5),
        (torch.int4, 0.5, 0.26, 3e-3),  # too far from the reference for 4 bits
        (None, 0.01, 1, 1e-7),
    ],
)
def test_bytes_and_error_follow_the_wire_dtype_and_the_distance(wire_dtype, moved, bytes_, error):
    values, sent = common(on_ranks(2, lambda rank: built(builder(replica(rank, moved), wire_dtype))))
    assert sent == pytest.approx(bytes_, abs=0.02)
    assert np.std(values["wide"].numpy() - exact("wide", (1, 1), moved=moved)) < error


@pytest.mark.parametrize(
    ("given", "replicas", "meant"),
    [
        ((2, 0), None, (1, 0)),
        ((0, 0), None, (1, 1)),
        ((0, 2, 5), None, (0, 2, 5)),
        ((3, 0, 1, 0), (0, 0, 1, 1), (3, 3, 1, 1)),
    ],
)
def test_weights_of_the_exact_mean(given, replicas, meant):
    def body(rank):
        return built(builder(replica(rank), None, given[rank], number=replicas and replicas[rank]))

    values, _ = common(on_ranks(len(given), body))
    for name in SHAPES:
        np.testing.assert_allclose(values[name], exact(name, meant), atol=3e-7)


@pytest.mark.parametrize("weights", [(1, 1, 1), (1, 2, 0, 5)])
def test_a_small_mean_waits_for_no_ring(weights, monkeypatch):
    monkeypatch.setattr(dist, "all_reduce", None)

    def body(rank):
        module = replica(rank)
        del module["wide"], module["turned"]
        return built(builder(module, weight=weights[rank]))

    values, _ = common(on_ranks(len(weights), body))
    np.testing.assert_allclose(values["bias"], exact("bias", weights), atol=3e-7)


def test_replaced_weights_do_not_travel_as_signs_if_the_collective_is_repeated():
    def body(rank):
        consensus = Consensus(module := replica(2 + rank), watches=True)
        consensus.averaging = Averaging(reference=lambda: (drawn(100), SparseSign(15)))
        consensus.note()
        module.load_state_dict(replica(rank).state_dict())
        consensus.build()
        return built(consensus)

    values, _ = common(on_ranks(2, body))
    np.testing.assert_allclose(values["wide"], exact("wide", (1, 1)), atol=0.004)


def test_equal_tensors_are_not_sent():
    values, sent = common(on_ranks(2, lambda rank: built(builder(replica(0)))))
    assert sent < 0.001
    assert all(torch.equal(values[name], p) for name, p in replica(0).items())


@pytest.mark.parametrize("fault", ["another reference", "no reference", "infinite"])
def test_the_mean_is_exact_where_differences_cannot_be_used(fault):
    def body(rank):
        module, reference = replica(rank), drawn(100)
        if fault == "infinite":
            module["wide"].data[0, 1] = reference["wide"][0, 1] = -np.inf
        elif rank == 1 and fault == "no reference":
            del reference["wide"]
        elif rank == 1:
            reference["wide"][0, 1] += 0.5
        return built(builder(module, reference=reference))

    values, sent = common(on_ranks(2, body))
    expected = exact("wide", (1, 1))[0]
    if fault == "infinite":
        expected[1] = -np.inf
    np.testing.assert_allclose(values["wide"][0], expected, atol=3e-7)
    assert sent < 0.85


@pytest.mark.parametrize("event", ["nothing", "a buffer changes", "one element changes", "a step"])
def test_a_kept_model_is_used_only_if_nothing_happened_on_any_rank(event):
    def body(rank):
        module = replica(rank)
        module.register_buffer("seen", torch.tensor(rank))
        consensus = builder(module)
        first, _ = built(consensus)
        if rank == 1 and event == "a buffer changes":
            module.seen += 1
        if rank == 1 and event == "one element changes":
            module["wide"].data[7, 7] += 0.125
        if rank == 1 and event == "a step":
            consensus.averaging.kept = None
        second, sent = built(consensus)
        moved = float(second["wide"][7, 7] - first["wide"][7, 7])
        assert moved == (pytest.approx(0.0625, abs=0.01) if event == "one element changes" else 0)
        return second, sent

    _, sent = common(on_ranks(2, body))
    assert sent < 0.001 if event in ("nothing", "a buffer changes") else sent > 0.13


def test_the_hash_sees_changed_signs():
    values = torch.randn(2**16, dtype=torch.float64)
    assert digest(values) != digest(-values)


# -- nodes with several ranks -----------------------------------------------------------------------------------------

LAYOUTS = ["aabb", "aaaabb", "abbcacc", "aaab"]
MODEL = sum(4 * tensor.numel() for tensor in drawn(0).values())


@pytest.fixture
def across(monkeypatch):
    """Return a function that runs ranks on nodes; it returns their results, and the most bytes that left one node.

    Ranks may only use collectives that name their receivers.
    """
    swap = dist.all_to_all_single

    def run(layout, body):
        left = [Counter() for _ in layout]

        def counted(received, sent, sizes_from=None, sizes_to=None, group=None):
            sizes = sizes_to or [len(sent) // len(layout)] * len(layout)
            for node, size in zip(layout, sizes, strict=True):
                left[group.rank()][layout[group.rank()]] += size * sent.itemsize * (node != layout[group.rank()])
            swap(received, sent, sizes_from, sizes_to, group)

        with monkeypatch.context() as patches:
            patches.setattr(dist, "all_to_all_single", counted)
            for name in ("all_reduce", "all_gather", "broadcast"):
                patches.setattr(dist, name, None)
            return on_ranks(len(layout), body, list(map(layout.index, layout))), max(sum(left, Counter()).values())

    return run


def ring_of_nodes(layout):
    return 2 - 2 / len(set(layout))


@pytest.mark.parametrize("is_weighted", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_exact_mean_leaves_a_node_as_in_a_ring_of_nodes(across, layout, is_weighted):
    weights = [0, 0, 3, 1, 2, 5, 1][: len(layout)] if is_weighted else [1] * len(layout)
    results, left = across(layout, lambda rank: built(builder(replica(rank), None, weights[rank])))
    values, _ = common(results)
    for name in SHAPES:
        np.testing.assert_allclose(values[name], exact(name, weights), atol=5e-7)
    assert left / MODEL == pytest.approx(ring_of_nodes(layout), abs=0.1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64, torch.complex64])
def test_equal_elements_stay_unchanged_on_nodes(across, dtype):
    same = torch.tensor([-0.0, torch.inf, -torch.inf, 0.1, 1e-40, 3e38]).to(dtype)

    def body(rank):
        flat = torch.full((50_001,), float(rank)).to(dtype)
        flat[: len(same)] = flat[-len(same) :] = same
        mean.average_(flat)
        return flat

    for flat in across("aaabbcc", body)[0]:
        assert mean.same(flat[: len(same)], same)
        assert mean.same(flat[-len(same) :], same)
        torch.testing.assert_close(flat[len(same) : -len(same)].real.unique(), torch.tensor([3.0]).to(dtype).real)


@pytest.mark.parametrize(("wire_dtype", "payload", "error"), [(torch.int4, 0.133, 1e-3), (torch.int8, 0.258, 6e-5)])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_rounded_differences_leave_a_node_as_in_a_ring_of_nodes(across, layout, wire_dtype, payload, error):
    weights = [2, 0, 3, 1, 2, 5, 1][: len(layout)]
    results, left = across(layout, lambda rank: built(builder(replica(rank), wire_dtype, weights[rank])))
    values, _ = common(results)
    assert np.std(values["wide"].numpy() - exact("wide", weights)) < 1.5 * error
    assert left / MODEL == pytest.approx(payload * ring_of_nodes(layout), rel=0.2)


def test_an_infinite_difference_gets_the_exact_mean_on_nodes(across):
    def body(rank):
        module, reference = replica(rank), drawn(100)
        module["wide"].data[0, 1] = reference["wide"][0, 1] = -np.inf
        return built(builder(module, reference=reference))

    values, _ = common(across("aabb", body)[0])
    expected = exact("wide", [1] * 4)[0]
    expected[1] = -np.inf
    np.testing.assert_allclose(values["wide"][0], expected, atol=5e-7)


@pytest.mark.parametrize("layout", [*LAYOUTS, "aaabbb"])
def test_signs_cross_once_to_each_node_and_give_the_same_bits(across, layout):
    def body(rank):
        out = drawn(0)
        here.sent = 0
        compressed_mean.average_differences(dict(replica(rank)), drawn(100), SparseSign(3), None, out)
        return out, here.sent

    expected, payload = common(on_ranks(len(layout), body))
    results, left = across(layout, body)
    common([(expected, 0), *results])
    assert left / payload == pytest.approx(max(Counter(layout).values()) * (len(set(layout)) - 1), rel=0.01)


@pytest.mark.parametrize("source", [0, 2, 3])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_one_copy_of_a_broadcast_leaves_a_node(across, layout, source):
    def body(rank):
        flat = drawn(rank)["wide"].view(-1)[:10_007]
        broadcast_(flat, source)
        return flat

    results, left = across(layout, body)
    assert all(torch.equal(flat, drawn(source)["wide"].view(-1)[:10_007]) for flat in results)
    assert left / results[0].nbytes == pytest.approx(1, abs=0.01)


@pytest.mark.parametrize("wire_dtype", [None, torch.int4])
@pytest.mark.parametrize("nodes", [(0, 0, 0), (0, 1, 2)])
def test_one_node_or_one_rank_on_each_has_one_level(nodes, wire_dtype):
    def body(rank):
        return built(builder(replica(rank), wire_dtype))

    unknown, known = on_ranks(3, body), on_ranks(3, body, nodes)
    common(unknown + known)
    assert [sent for _, sent in known] == [sent for _, sent in unknown]
