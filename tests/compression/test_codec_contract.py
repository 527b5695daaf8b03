"""What every codec must do. A new one joins by an entry in `ALL`."""

import math
from unittest import mock

import pytest
import torch
from helpers.extensions import Halves, TopK
from helpers.on_device import device, on_device
from hypothesis import example, given, settings
from hypothesis import strategies as st

from lightning_gossip import ElasticGossipStrategy, LocalSGDStrategy
from lightning_gossip.compression.codec import check_codec
from lightning_gossip.compression.select import CODECS, SIGN_LEVELS, codec_at
from lightning_gossip.replica.snapshots import chunks
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout, is_finite

ALL = CODECS | {f"signs of {m}": codec_at(m) for m in SIGN_LEVELS} | {"top-k": TopK(5), "halves": Halves()}
every_codec = pytest.mark.parametrize("codec", ALL.values(), ids=ALL)


def drawn(codec, seed, dtype, rows=50, scale=1.0, sparsity=0.5):
    """Return tensors with lengths around a block and a frame, with scattered zeros and runs of them."""
    generator = torch.Generator().manual_seed(seed)
    shapes = [(), (0, 3), (codec.block_size - 1,), (codec.frame_size + 1,), (rows, 67), (3, 5, 7)]
    tensors = {}
    for number, shape in enumerate(shapes):
        values = torch.randn(shape, generator=generator) * scale / 10 ** (number % 3)
        values[torch.rand(shape, generator=generator) < sparsity] = 0
        values.view(-1)[100:700] = 0
        tensors[str(number)] = (values.T if len(shape) == 2 else values).to(dtype)
    return tensors | {"zeros": torch.zeros(300, dtype=dtype)}


def packed(tensors, codec):
    layout = FlatLayout(tensors, codec)
    buffer = FlatBuffer(layout, torch.zeros(layout.nbytes, dtype=torch.uint8))
    buffer.pack(tensors)
    return buffer


@every_codec
@settings(max_examples=1 + settings().max_examples // 10)  # each has thousands of values
@given(
    inputs=st.fixed_dictionaries(
        {
            "seed": st.integers(0, 2**32),
            "dtype": st.sampled_from([torch.float32, torch.bfloat16, torch.float64]),
            "rows": st.integers(2, 99),
            "scale": st.floats(0.1, 100),
            "sparsity": st.floats(0, 0.95),
        }
    )
)
@example(inputs={"seed": 1, "dtype": torch.bfloat16})
@example(inputs={"seed": 2, "dtype": torch.float64})
def test_zeros_stay_and_the_residual_is_smaller_in_chunks_of_any_size(codec, inputs):
    tensors, dtype = drawn(codec, **inputs), inputs["dtype"]
    buffer = packed(tensors, codec)
    for name, decoded in buffer.opened().views.items():
        exact, decoded = tensors[name].double(), decoded.double()
        assert not decoded[exact == 0].any()
        assert (exact - decoded).norm() < exact.norm() or not exact.any()
        assert torch.equal(decoded, codec.round_trip(tensors[name]).double() if codec.applies_to(dtype) else exact)
    with mock.patch.object(chunks, "CPU_CHUNK", 2**11):
        assert torch.equal(packed(tensors, codec).storage, buffer.storage)
    torch.testing.assert_close(tensors, drawn(codec, **inputs), rtol=0, atol=0)


@every_codec
def test_sizes_are_as_declared_and_adding_equals_decoding(codec):
    check_codec(codec)
    values, total = torch.randn(2, 3, codec.frame_size, generator=torch.Generator().manual_seed(0))
    payload = codec.encode(values)
    assert payload.numel() == codec.payload_bytes(values.numel()) == round(values.numel() * codec.bits_per_value / 8)
    expected = total + codec.decode(payload).float() * 0.3
    codec.add_to(total, payload, 0.3, torch.empty_like(total))
    assert torch.equal(total, expected)


@every_codec
@pytest.mark.parametrize("value", [math.nan, -math.nan, math.inf, -math.inf])
def test_one_non_finite_value_is_found(codec, value):
    tensors = drawn(codec, 3, torch.float32)
    buffer = packed(tensors, codec)
    assert is_finite(buffer.storage, buffer.layout)
    tensors["5"][2, 4, 5] = value
    buffer.pack(tensors)
    assert not is_finite(buffer.storage, buffer.layout)
    assert not buffer.opened().views["5"].isfinite().all()


@pytest.mark.device
@pytest.mark.long
def test_another_device_computes_the_same_bits():
    def results(where):
        found = {}
        for name, codec in ALL.items():
            tensors = drawn(codec, 4, torch.float32)
            decoded = packed(tensors, codec).opened(device=where).views
            # Powers of two, so that sums are exact, and it does not matter that CUDA divides through a reciprocal.
            exact = torch.zeros(40, 256)
            exact[:, [3, 40, 77, 90, 120]] = torch.tensor([-1024.0, 512, -256, 128, 64])
            payload = packed({"exact": exact.to(where)}, codec).storage
            found[name] = {key: value.clone() for key, value in decoded.items()} | {"payload": payload}
        return found

    torch.testing.assert_close(on_device(lambda: results(device())), results(chunks.HOST), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"nbytes": lambda self: 12}, r"`Faulty.encode` must return torch.uint8 of shape \(3, 12\).*\(3, 14\)"),
        ({"nbytes": lambda self: 14.0}, r"`Faulty.nbytes\(\)` must be an integer"),
        ({"block_size": 0}, "`Faulty.block_size` must be an integer"),
        ({"encode": lambda self, values: values.half()}, "got torch.float16"),
        ({"decode": lambda self, payload: payload.float()}, r"`Faulty.decode` must return .* \(3, 7\)"),
        ({"encode": lambda self, values: Halves().encode(values.mul_(2))}, "must not modify its input"),
        ({"encode": lambda self, values: Halves().encode(values / values.max())}, "a block of zeros"),
        ({"encode": lambda self, values: Halves().encode(values.nan_to_num())}, "a block of NaN"),
    ],
)
def test_a_faulty_codec_raises_at_construction(fault, message):
    with pytest.raises(ValueError, match=message):
        LocalSGDStrategy(wire_dtype=type("Faulty", (Halves,), fault)())


def test_a_class_and_error_feedback_in_gossip_raise():
    with pytest.raises(ValueError, match="or an instance of `Codec`"):
        LocalSGDStrategy(wire_dtype=Halves)
    with pytest.raises(ValueError, match=r"TopK\(k=2\).*Use it with LocalSGD or DiLoCo"):
        ElasticGossipStrategy(wire_dtype=TopK(2))
