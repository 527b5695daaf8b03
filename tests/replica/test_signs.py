"""The code of signs, for seeded random shapes and dtypes."""

import math
import random

import numpy as np
import pytest
import torch
from helpers.on_device import device, on_device
from helpers.signs_replay import as_signs

from lightning_gossip.compression.select import SIGN_LEVELS, bits_sent
from lightning_gossip.compression.sparse_sign import SparseSign
from lightning_gossip.exchange.rounds.aggregation import BackgroundStep
from lightning_gossip.exchange.rounds.buffers import Round, RoundBuffers
from lightning_gossip.exchange.rounds.state import RoundState, new_state
from lightning_gossip.replica.snapshots import chunks
from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout, is_finite
from lightning_gossip.replica.updates import unobserved
from lightning_gossip.rules.outer import OuterStep

DTYPES = torch.float32, torch.float64, torch.bfloat16, torch.float16


def tensors(seed, m):
    """Lengths around those of a block and a group, with ties, zeros and transposed matrices among them."""
    draw, made = random.Random(seed), {}
    torch.manual_seed(seed)
    for name in "abcdef":
        length = max(0, draw.choice([0, 1, m, 128 * m, 2048 * m, draw.randrange(3000 * m)]) + draw.randint(-1, 1))
        values = torch.randn(draw.choice([(length,), (length // 3, 3), ()])) * 10 ** draw.uniform(-3, 2)
        values = draw.choice([values, values.round(), values.T if values.dim() == 2 else values])
        made[name] = values.to(draw.choice(DTYPES))
    return made


def sent(values, m):
    buffer = FlatBuffer.empty(FlatLayout(values, SparseSign(m)), HOST)
    buffer.pack(values)
    return buffer, buffer.opened().views


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("m", SIGN_LEVELS)
def test_values_equal_the_definition_and_leave_a_shorter_rest(m, seed, monkeypatch):
    monkeypatch.setattr(chunks, "CPU_CHUNK", 2**12 if seed % 2 else 2**19)
    values = tensors(100 * m + seed, m)
    for name, read in sent(values, m)[1].items():
        exact, read = values[name].double().numpy(), read.double().numpy()
        np.testing.assert_allclose(read, as_signs(exact, m), rtol=1e-5, atol=0)
        assert np.linalg.norm(exact - read) < np.linalg.norm(exact) or not (exact.any() or read.any())


@pytest.mark.parametrize("m", SIGN_LEVELS)
def test_the_size_is_that_by_which_the_code_is_chosen(m):
    layout = FlatLayout({"weight": torch.empty(m * 2**20, device="meta")}, SparseSign(m))
    assert 8 * layout.nbytes / (m * 2**20) == bits_sent(m, 2)


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("m", [3, 15])
def test_a_value_that_is_not_finite_shows_in_a_scale(m, value):
    values = {"weight": torch.randn(5000)}
    assert is_finite((buffer := sent(values, m)[0]).storage, buffer.layout)
    values["weight"][4999] = value
    assert not is_finite(sent(values, m)[0].storage, buffer.layout)


def rounds(replicas, start, m, count):
    """Make rounds of replicas that do not train; return the global parameters of each."""
    states, where = [new_state(OuterStep()) for _ in replicas], replicas[0]["p"].device
    layout, members = FlatLayout(replicas[0], SparseSign(m)), tuple(range(len(replicas)))
    for state in states:
        state.track_new({"p": start})
    for _ in range(count):
        posted = []
        for rank, (replica, state) in enumerate(zip(replicas, states, strict=True)):
            buffers = RoundBuffers(FlatLayout(replica, torch.int4), 2, where).for_weights(None, lambda: layout, m)
            buffers.pseudo_gradient.pack(replica)
            round_ = Round(
                step=1, part=0, parameters=replica, buffers=buffers, members=members, weight=1.0, weights=(0.75, 0.25)
            )
            posted.append((round_, step := BackgroundStep(round_, RoundState.of(state, replica), rank), state))
            step.prepare()
        everybody = torch.cat([round_.buffers.sent for round_, _, _ in posted])
        for round_, step, state in posted:
            step.on_received(1, step.received.copy_(everybody))
            round_.apply(state.global_parameters, unobserved)
    return [state.global_parameters["p"] for state in states]


@pytest.mark.parametrize(("dtype", "error"), [(torch.float32, 0.1), (torch.bfloat16, 0.2)])
@pytest.mark.parametrize(("m", "length"), [(3, 3000), (15, 3000), (15, 1)])
def test_what_replicas_keep_arrives_in_later_rounds(m, length, dtype, error):
    torch.manual_seed(0)
    start = torch.randn(length).to(dtype)
    replicas = [{"p": (start + 0.1 * torch.randn(length)).to(dtype)} for _ in range(2)]
    mean = 0.75 * replicas[0]["p"].float() + 0.25 * replicas[1]["p"].float()
    first, second = rounds(replicas, start, m, 16 + 4 * m)
    assert torch.equal(first, second)
    assert (first - mean).norm() < error * (start - mean).norm()


@pytest.mark.device
@pytest.mark.long
def test_rounds_on_another_device_equal_those_on_the_cpu():
    def train(where):
        torch.manual_seed(0)
        start, *ends = torch.randint(-64, 64, (3, 4096 + 128)) / 8  # sums are exact in any order
        return [rounds([{"p": end.to(where, copy=True)} for end in ends], start, m, 1) for m in (3, 7)]

    torch.testing.assert_close(on_device(lambda: train(device())), train(HOST), rtol=0, atol=0)
