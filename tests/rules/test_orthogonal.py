"""The orthogonalization of an update, its blocks and its schedule."""

from contextlib import contextmanager, nullcontext

import numpy as np
import pytest
import torch
from helpers import orthogonal_reference as reference
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode

from lightning_gossip.rules.orthogonal import (
    blocks,
    clear_outliers,
    correction,
    default_gain,
    is_due,
    is_matrix,
    orthogonalize,
)


def random(*shape):
    return torch.randn(shape, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("step", [16, 100, 1000])
@pytest.mark.parametrize("shape", [(2, 2), (5, 40), (40, 5), (8, 3, 3, 3)])
def test_the_correction_equals_the_reference(shape, step):
    update = random(*shape)
    np.testing.assert_allclose(correction(update, 3, step), reference.correction(update.numpy(), 3, step), atol=1e-11)
    assert torch.equal(update, random(*shape))


def test_singular_values_become_similar_and_the_norm_does_not_grow():
    left, _, right = torch.linalg.svd(random(20, 30), full_matrices=False)
    update = left * torch.logspace(0, -2, 20) @ right
    result = orthogonalize(update)
    assert torch.linalg.cond(result) < 1.8
    assert result.norm() < update.norm()
    assert abs((result * (update - result)).sum()) < 1e-12


def test_elements_without_an_update_stay_unchanged():
    update = random(9, 12).relu()
    update[4] = 0
    result = correction(update, 3, 300)
    assert torch.equal(result == 0, update == 0)
    np.testing.assert_allclose(result, reference.correction(update.numpy(), 3, 300), atol=1e-11)
    assert not correction(torch.zeros(3, 4), 3, 300).any()


@pytest.mark.parametrize("scale", [1e-30, 1e30])
def test_float32_neither_underflows_nor_overflows(scale):
    result = orthogonalize((scale * random(6, 9)).float()) / scale
    np.testing.assert_allclose(result, reference.orthogonalized(random(6, 9).numpy()), atol=1e-3)


@pytest.mark.parametrize("shape", [(64, 1024), (1024, 64)])
def test_an_oblong_block_needs_a_third_of_the_multiplications(shape):
    with FlopCounterMode(display=False) as counter:
        orthogonalize(random(*shape).float())
    assert 0 < counter.get_total_flops() < 10 * (2 * 64 * 64 * 1024) / 3


@pytest.mark.parametrize("decay", [0, 0.7, 0.97])
@pytest.mark.parametrize("shape", [(128, 1024), (1024, 128)])
def test_float32_is_accurate_for_any_spectrum(shape, decay):
    left, _, right = torch.linalg.svd(random(*shape), full_matrices=False)
    update = left * decay ** torch.arange(128) @ right
    expected = torch.tensor(reference.orthogonalized(update.numpy()))
    assert torch.dist(orthogonalize(update.float()), expected) < 2e-3 * expected.norm()


@contextmanager
def medium_precision():
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("medium")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(before)


class Bfloat16Products(TorchDispatchMode):
    """What "medium" does on processors that have such products."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if function.overloadpacket.__name__ in ("mm", "bmm", "addmm", "baddbmm"):
            args = *args[:-2], *(factor.bfloat16().float() for factor in args[-2:])
        return function(*args, **kwargs or {})


@pytest.mark.parametrize("products", [nullcontext, medium_precision, Bfloat16Products])
def test_an_update_of_rank_one_survives_imprecise_products(products):
    update = (random(64, 1) * random(1, 512)).float()
    with products():
        result = orthogonalize(update)
    assert torch.cosine_similarity(result.flatten(), update.flatten(), dim=0) > 0.5


@pytest.mark.parametrize("shape", [(3, 4), (257, 4097), (5000, 300), (384, 500, 3, 3)])
def test_blocks_are_bounded_and_cover_each_element_once(shape):
    covered = torch.zeros(shape, dtype=torch.int8)
    for block in blocks(covered.shape):
        short, long = sorted(covered[block].add_(1).flatten(1).shape)
        assert 1 < short <= 256
        assert long <= 4096
    assert (covered == 1).all()


def test_only_real_matrices_qualify():
    assert all(is_matrix(torch.ones(shape)) for shape in [(2, 2), (4, 1, 3, 3)])
    assert not any(is_matrix(torch.ones(shape)) for shape in [(), (5,), (1, 5), (5, 1, 1), (0, 3), (3, 0)])
    assert not any(is_matrix(torch.ones(2, 2, dtype=dtype)) for dtype in (torch.int8, torch.complex64))


@pytest.mark.parametrize(
    ("period", "steps"),
    [(1, [16, 32, 48]), (5, [15, 30, 45]), (15, [15, 30, 45]), (20, [20, 40]), (32, [16, 32, 48]), (50, [17, 34, 50])],
)
def test_the_rule_is_aligned_with_the_exchanges(period, steps):
    assert [step for step in range(1, 51) if is_due(step, period)] == steps


def test_the_default_gain_grows_up_to_four_replicas_and_falls_with_outer_momentum():
    assert [default_gain(replicas) for replicas in (1, 2, 4, 64)] == pytest.approx([2, 2.83, 4, 4], abs=0.01)
    assert default_gain(4, outer_momentum=0.9) == pytest.approx(1.3)


def cleared(before, after):
    return clear_outliers((after.float() - before.float())[None], after[None])[0]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("masked", [1, 28, 70])
@pytest.mark.parametrize("value", [-1e3, -1e4, 1e4, -1e9, torch.finfo(torch.bfloat16).min, -torch.inf])
@pytest.mark.parametrize("event", ["decays", "is set", "is lifted"])
def test_exactly_the_updates_of_a_mask_are_cleared(event, value, masked, dtype):
    mask, before = torch.arange(81).view(9, 9) < masked, random(9, 9).to(dtype)
    after = before * 1.1
    expected = (after.float() - before.float()).masked_fill(mask, 0)
    if event != "is set":
        before = before.masked_fill(mask, value)
    if event != "is lifted":
        after = after.masked_fill(mask, 0.99 * value)
    assert torch.equal(cleared(before, after), expected)


ORDINARY = {
    "zeros, as in LoRA": torch.zeros(64, 8),
    "identity": torch.eye(64),
    "sparse": torch.nn.init.sparse_(torch.empty(64, 64), 0.99, std=1),
    "convolution": random(8, 3, 3, 3),
    "one large weight, as in T5's layers": (0.02 * random(64, 64)).fill_diagonal_(68.5),
    "large weights, as in T5's embeddings": (20 * random(256, 64)).fill_diagonal_(792),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_weights_have_no_outliers(name):
    before = ORDINARY[name].float()
    after = 0.999 * before + 0.01 * random(*before.shape).float()
    assert torch.equal(cleared(before, after), after - before)


def test_each_block_of_a_stack_has_its_own_outliers():
    weights = torch.stack([random(9, 9), 20 * random(9, 9)])
    weights[:, 0, 0] = 500
    assert clear_outliers(torch.ones_like(weights), weights).sum((1, 2)).tolist() == [80, 81]


def test_clearing_outliers_does_not_hide_nan():
    after = random(4, 4).fill_diagonal_(torch.nan)
    assert torch.equal(cleared(random(4, 4), after).isnan(), after.isnan())
