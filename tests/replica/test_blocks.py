"""Snapshots in blocks of 128 numbers with a common scale."""

import numpy as np
import pytest
import torch
from helpers.quantization_replay import to_blocks
from torch import Tensor

from lightning_gossip.compression.select import CODECS
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout, is_finite

SHAPES = {"one": (1,), "partial": (3, 50), "whole": (4, 128), "many groups": (300, 129), "empty": (0,), "scalar": ()}
WIRE = {8: torch.int8, 4: torch.int4}


def tensors(dtype: torch.dtype = torch.float32) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(3)
    return {name: torch.randn(shape, generator=generator).to(dtype) for name, shape in SHAPES.items()}


def sent(values: dict[str, Tensor], bits: int) -> tuple[FlatLayout, Tensor, dict[str, Tensor]]:
    """Return the layout, the payload, and what a partner reads from it."""
    layout = FlatLayout(values, WIRE[bits])
    buffer = FlatBuffer.empty(layout, torch.device("cpu"))
    buffer.pack(values)
    return layout, buffer.storage, buffer.opened().views


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("bits", WIRE)
def test_values_equal_the_definition(bits: int, dtype: torch.dtype) -> None:
    values = tensors(dtype)
    _, _, read = sent(values, bits)
    for name, value in values.items():
        wide = torch.promote_types(dtype, torch.float32)
        exact = value.to(wide).numpy()
        expected = to_blocks(bits, exact.dtype.type)(exact) if exact.size else exact
        np.testing.assert_allclose(read[name].numpy(), expected, rtol=1e-6, atol=0)
        assert read[name].dtype == wide
    whole, most = values["whole"].float(), 2 ** (bits - 1) - 1
    steps = whole.abs().amax(dim=1, keepdim=True) / most
    assert ((read["whole"] - whole).abs() <= steps * 0.5001).all(), "at most half a step"


@pytest.mark.parametrize(("bits", "most"), [(8, 8.3), (4, 4.3)])
def test_bits_of_a_parameter(bits: int, most: float) -> None:
    values = {"weight": torch.empty(1024, 1024, device="meta"), "bias": torch.empty(1024, device="meta")}
    count = sum(value.numel() for value in values.values())
    assert bits < 8 * FlatLayout(values, WIRE[bits]).nbytes / count <= most


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("bits", WIRE)
def test_a_value_that_is_not_finite_makes_its_block_not_finite(bits: int, value: float) -> None:
    values = tensors()
    values["whole"][2, 5] = value
    layout, payload, read = sent(values, bits)
    assert not is_finite(payload, layout)
    assert not torch.isfinite(read["whole"][2]).any()
    assert torch.isfinite(read["whole"][[0, 1, 3]]).all()
    # a buffer that has read such a block writes correct blocks afterwards
    buffer = FlatBuffer(layout, payload)
    buffer.opened().copy_to(read)
    buffer.pack(tensors())
    assert torch.equal(buffer.storage, sent(tensors(), bits)[1])


def test_zeros_stay_zeros() -> None:
    values = {"zeros": torch.zeros(200), "tiny": torch.full((200,), 1e-45)}
    for bits in WIRE:
        layout, payload, read = sent(values, bits)
        assert is_finite(payload, layout)
        assert not any(value.any() for value in read.values())


def test_dtypes_without_blocks_are_sent_as_they_are() -> None:
    values = {"complex": torch.randn(7, dtype=torch.complex64), "float": torch.randn(200)}
    _, _, read = sent(values, 8)
    assert torch.equal(read["complex"], values["complex"])
    assert set(WIRE.values()) == {getattr(torch, name) for name, codec in CODECS.items() if codec.view_dtype is None}
