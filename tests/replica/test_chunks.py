"""Exchanges whose state is on the host and whose arithmetic is on another device, chunk by chunk."""

import pytest
import torch
from helpers.on_device import LIKE_THE_CPU, device, on_device, take_peak
from helpers.threaded_ranks import run_ranks
from torch import nn

from lightning_gossip.checkpointing.trees import copied
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.exchange.rounds.aggregation import ReducedMean
from lightning_gossip.exchange.rounds.buffers import Round, RoundBuffers
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.exchange.rounds.state import RoundState, new_state
from lightning_gossip.replica.snapshots.chunks import HOST, Chunks, alone_in_storage, copy_all, host_copy
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout
from lightning_gossip.replica.snapshots.reserve import Reserve
from lightning_gossip.replica.updates import unobserved
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.all_reduce import AllReduce
from lightning_gossip.transport.pairwise.link_transport import LinkTransport

WIRES = None, torch.bfloat16, torch.int8, torch.int4


def test_a_piece_of_a_tensor_with_any_strides_is_written_back():
    tensor = torch.arange(120.0).view(2, 3, 4, 5).permute(3, 1, 0, 2)
    expected = tensor.reshape(-1)
    for where in (slice(0, 1), slice(7, 61), slice(24, 48), slice(100, 120)):
        with Chunks(HOST) as pieces:
            assert torch.equal(pieces.read(tensor, where), expected[where])
            pieces.changed(tensor, where).neg_()
        expected[where] *= -1
        assert torch.equal(host_copy(tensor, torch.float64).view(-1), expected.double())


@pytest.mark.device
def test_tensors_of_several_dtypes_are_copied_to_a_device_and_within_it():
    def copy_twice():
        sources = {"layer": torch.full([3], 1.5), "norm": torch.full([2], 2.5), "next layer": torch.full([4], 3.5)}
        for _ in range(2):
            dtypes = {name: torch.float32 if name == "norm" else torch.bfloat16 for name in sources}
            targets = {name: torch.empty_like(sources[name], dtype=dtypes[name], device=device()) for name in sources}
            copy_all(targets, sources)
            sources = targets
        return [tensor.tolist() for tensor in targets.values()]

    assert on_device(copy_twice) == [[1.5] * 3, [2.5] * 2, [3.5] * 4]


def rounds(me, model, wire_dtype):
    reducer = AllReduce(me.links, me.coordinator)
    return Rounds(me.rank, 3, 2, OuterStep(0.7, 0.9), reducer, lambda: model, 1, 2, wire_dtype)


def gossip(me, model, wire_dtype, outer=None):
    transport = LinkTransport(me.links, me.coordinator, shared_memory=wire_dtype is None)
    schedule = Schedule("uniform", period=2)
    arguments = {"delay": 1, "wire_dtype": wire_dtype, "outer": outer}
    exchange = PairwiseExchange(me.rank, 3, schedule, ElasticMixing(0.3), lambda: model, transport, **arguments)
    exchange.measure = True
    return exchange


def outer_gossip(me, model, wire_dtype):
    return gossip(me, model, wire_dtype, OuterStep(0.7, 0.9))


def train(make, wire_dtype, where):
    """Return the replicas of three ranks, whose tensors are longer than a chunk, strided, narrow or empty."""

    def body(me):
        generator = torch.Generator().manual_seed(0)
        values = {
            "a.long": torch.randn(5000, generator=generator),
            "a.empty": torch.zeros(0),
            "b.strided": torch.randn(64, 96, generator=generator).t(),
            "c.narrow": torch.randn(3000, generator=generator).bfloat16(),
            "c.scalar": torch.tensor(1.0),
        }
        model = {name: nn.Parameter(value.to(where if where == HOST else device())) for name, value in values.items()}
        exchange = make(me, model, wire_dtype)
        generator.manual_seed(me.rank)
        for step in range(1, 8):
            exchange.begin_step()
            for p in model.values():
                p.data.add_(torch.randn(p.shape, generator=generator).to(p), alpha=0.125)
            exchange.end_step()
            if step == 4:
                exchange.load_state_dict(exchange.state_dict())
        exchange.close()
        return {name: p.detach().cpu() for name, p in model.items()}

    return run_ranks(3, body)


@pytest.mark.long
@pytest.mark.device
@pytest.mark.parametrize("make", [rounds, gossip, outer_gossip])
def test_results_on_another_device_equal_those_on_the_cpu(make):
    found = on_device(lambda: [train(make, wire_dtype, device()) for wire_dtype in WIRES])
    torch.testing.assert_close(found, [train(make, wire_dtype, HOST) for wire_dtype in WIRES], **LIKE_THE_CPU)


@pytest.mark.forks
def test_the_device_counts_its_bytes_and_refuses_tensors_of_the_host():
    def use():
        take_peak()
        with pytest.raises(RuntimeError, match="same device"):
            torch.ones(1000, device=device()).add_(torch.ones(1000))
        return take_peak()

    assert on_device(use) == 4000


@pytest.mark.parametrize("wire_dtype", [None, torch.bfloat16])
def test_a_weight_changes_what_is_sent_and_a_scale_the_mean(wire_dtype):
    model, state = {"p": torch.full((3,), 8.0)}, new_state(OuterStep())
    state.track_new(model)
    model["p"] -= 2
    buffers = RoundBuffers(layout := FlatLayout(model, wire_dtype), 1, HOST).for_weights(None, lambda: layout)
    round_ = Round(step=1, part=0, parameters=model, buffers=buffers, members=(0,), weight=3.0, scale=0.5)
    ReducedMean().encode(round_, state.global_parameters, model)
    assert buffers.rounded.views["p"].tolist() == [6, 6, 6]
    ReducedMean().outer_step(round_, buffers.sent, RoundState.of(state, model), rank=0)
    round_.apply(state.global_parameters, unobserved)
    assert model["p"].tolist() == state.global_parameters["p"].tolist() == [5, 5, 5]


@pytest.mark.parametrize("nbytes", [64, 2**23])
def test_a_loan_lasts_as_long_as_any_tensor_in_it(nbytes):
    memory = torch.ones(nbytes, dtype=torch.uint8)
    reserve = Reserve(memory)
    assert reserve.lend(nbytes + 1) is None
    part = alone_in_storage(reserve.lend(nbytes).fill_(7).view(torch.int32)[2:6].view(2, 2))
    assert (part.data_ptr(), part.untyped_storage().nbytes()) == (memory.data_ptr() + 8, 16)
    assert memory.eq(7).all()
    assert reserve.is_lent
    assert reserve.lend(8) is None
    del part
    assert reserve.lend(8).data_ptr() == memory.data_ptr()


def test_a_copy_for_a_file_takes_an_earlier_one_only_if_it_is_equal():
    state = {"kept": torch.randn(4, 4), "changed": torch.randn(4, 4)}
    earlier = FlatBuffer.packed(state).views
    state["changed"][3, 3] += 1
    storages = {tensor.data_ptr() for tensor in state.values()}
    copies = copied(state, storages, earlier=[(state[name], earlier[name]) for name in state])
    torch.testing.assert_close(copies, state, rtol=0, atol=0)
    assert copies["kept"].data_ptr() == earlier["kept"].data_ptr()
    assert copies["changed"].data_ptr() not in {earlier["changed"].data_ptr(), *storages}
