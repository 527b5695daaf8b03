"""State that lies flat in a snapshot's layout is the same by name, whatever is added or moved."""

import io
from copy import copy

import pytest
import torch

from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.select import codec_for
from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout
from lightning_gossip.replica.snapshots.flat_state import FlatState, separate

WIRES = [None, "bfloat16", "int8", "int4"]


def tensors():
    generator = torch.Generator().manual_seed(0)
    return {
        "matrix": torch.randn(50, 70, generator=generator),
        "narrow": torch.randn(131, generator=generator).bfloat16(),
        "empty": torch.zeros(0),
        "strided": torch.randn(9, 5, generator=generator).t(),
        "scalar": torch.tensor(2.0),
    }


def state_of(values, wire_dtype):
    state = FlatState(codec_for(wire_dtype))
    state.add_copies(values)
    return state


def packed(layout, values, anchor=None):
    buffer = FlatBuffer(layout, torch.zeros(layout.nbytes, dtype=torch.uint8))
    buffer.pack(values, anchor)
    return buffer.storage


@pytest.mark.parametrize("wire_dtype", WIRES)
def test_flat_values_give_the_same_snapshot_as_the_tensors(wire_dtype):
    values = tensors()
    layout = FlatLayout(values, wire_dtype)
    anchor = state_of({name: value / 2 for name, value in values.items()}, wire_dtype).flat(layout)
    flat = state_of(values, wire_dtype).flat(layout)
    assert torch.equal(packed(layout, flat, anchor), packed(layout, values, anchor))


def test_the_padding_of_flat_values_does_not_reach_the_codec():
    class Exact(Codec):
        def nbytes(self):
            return 4 * self.block_size

        def encode(self, values):
            return values.view(torch.uint8)

        def decode(self, payload):
            return payload.view(torch.float32)

    values = {"first": torch.ones(3), "second": torch.ones(130)}
    layout = FlatLayout(values, Exact())
    flat = state_of(values, Exact()).flat(layout)
    flat.by_dtype[torch.float32].fill_(1)
    assert torch.equal(packed(layout, flat), packed(layout, values))


@pytest.mark.parametrize("wire_dtype", WIRES)
def test_values_survive_additions_and_other_layouts(wire_dtype):
    values = tensors()
    state = state_of({"strided": values["strided"], "matrix": values["matrix"] + 1}, wire_dtype)
    state.add_copies({name: value for name, value in values.items() if name != "strided"})
    for names in (values, ["scalar", "matrix"], values):
        layout = FlatLayout({name: values[name] for name in names}, wire_dtype)
        views = layout.by_name(state.flat(layout))
        assert all(views[name].data_ptr() == state[name].data_ptr() for name in names)
        torch.testing.assert_close(dict(state), values, rtol=0, atol=0)


def test_the_first_tensors_lie_in_the_layout_of_their_snapshot_at_once():
    state = state_of(tensors(), "int4")
    address = state["matrix"].data_ptr()
    state.flat(FlatLayout(tensors(), "int4"))
    assert state["matrix"].data_ptr() == address


def test_an_ignored_tensor_may_have_another_shape_than_in_the_layout():
    state = state_of(tensors(), None)
    state.add_copies({"matrix": torch.ones(3)})
    state.keep_on(HOST)
    state.flat(FlatLayout(tensors()), ignored={"matrix"}).by_dtype[torch.float32].fill_(7)
    assert state["matrix"].tolist() == [1, 1, 1]
    assert state["scalar"] == 7


def test_the_state_keeps_its_precision_if_the_parameters_are_cast():
    values = {"matrix": tensors()["matrix"]}
    state = state_of(values, None)
    state.flat(FlatLayout({"matrix": values["matrix"].half()}))
    torch.testing.assert_close(dict(state), values, rtol=0, atol=0)


def test_a_shallow_copy_keeps_its_tensors():
    state = state_of(tensors(), "int4")
    earlier = copy(state)
    state.add_zeros({"matrix": torch.ones(2), "new": torch.ones(2)})
    state.flat(FlatLayout(state, "int4"))
    torch.testing.assert_close(dict(earlier), tensors(), rtol=0, atol=0)


def test_state_that_was_moved_in_a_validation_can_be_changed_later():
    with torch.inference_mode():
        state = state_of(tensors(), None)
        state.flat(FlatLayout({"scalar": state["scalar"]}))
    assert not any(tensor.is_inference() for tensor in state.values())


def test_a_file_has_a_storage_for_each_tensor():
    file = io.BytesIO()
    torch.save(separate(state_of(tensors(), "int4")), file)
    file.seek(0)
    loaded = torch.load(file)
    torch.testing.assert_close(loaded, tensors(), rtol=0, atol=0)
    assert all(tensor.untyped_storage().nbytes() == tensor.nbytes for tensor in loaded.values())
