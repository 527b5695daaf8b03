"""Stretches cover their tensors once, in order, and tell where each piece lies."""

import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.nn.functional import pad

from lightning_gossip.rules.stretches import Piece, Stretch, stretches, strided

shapes = st.lists(st.lists(st.integers(0, 5), max_size=3), min_size=1, max_size=6)


def numbered(shapes):
    """Return tensors that hold 0, 1, 2, … in their order."""
    sizes = [torch.Size(shape).numel() for shape in shapes]
    parts = torch.arange(float(sum(sizes))).split(sizes)
    return {index: part.view(shape) for index, (part, shape) in enumerate(zip(parts, shapes, strict=True))}


@given(shapes, st.integers(1, 30))
def test_the_pieces_of_the_tensors_are_the_views_of_the_flat_tensor(shapes, most):
    tensors = numbered(shapes)
    flat = torch.cat([tensor.flatten() for tensor in tensors.values()])
    end = 0
    for stretch in stretches(tensors, most):
        assert stretch.where.start == end
        assert 0 < stretch.numel <= most
        assert not stretch.gaps
        torch.testing.assert_close(stretch.of(tensors), stretch.views(flat[stretch.where]))
        assert torch.equal(torch.cat(stretch.split(flat[stretch.where])), flat[stretch.where])
        end = stretch.where.stop
    assert end == len(flat)


@given(shapes, st.integers(1, 30), st.frozensets(st.integers(0, 5)))
def test_runs_hold_exactly_the_tensors_that_are_not_left_out(shapes, most, left_out):
    tensors = numbered(shapes)
    for stretch in stretches(tensors, most):
        in_runs = torch.zeros(stretch.numel)
        for run in stretch.runs(without=left_out):
            in_runs[run] += 1
        in_pieces = torch.zeros(stretch.numel)
        for view in stretch.without(left_out).views(in_pieces):
            view += 1
        assert torch.equal(in_runs, in_pieces)


@given(shapes, st.integers(1, 4), st.integers(1, 3), st.integers(1, 3))
def test_with_frames_all_stretches_but_the_last_are_full_and_each_tensor_starts_a_block(shapes, block, blocks, frames):
    tensors = numbered(shapes)
    frame = block * blocks
    padded = torch.cat([pad(tensor.flatten() + 1, (0, -tensor.numel() % block)) for tensor in tensors.values()])
    padded = pad(padded, (0, -len(padded) % frame))
    cut = stretches(tensors, frame * frames, block=block, frame=frame)
    assert [stretch.numel for stretch in cut] == [len(part) for part in padded.split(frame * frames) if len(part)]
    for stretch in cut:
        values = padded[stretch.where]
        torch.testing.assert_close(stretch.views(values - 1), stretch.of(tensors))
        assert sum(gap.stop - gap.start for gap in stretch.gaps) == values.eq(0).sum()


def test_a_strided_tensor_stays_whole():
    tensors = {"small": torch.zeros(2), "strided": torch.zeros(3, 4).t(), "long": torch.zeros(7)}
    cut = stretches(tensors, 5, uncut=strided(tensors))
    assert [stretch.shapes for stretch in cut] == [[(2,)], [(4, 3)], [(5,)], [(2,)]]


def test_a_run_spans_the_padding_between_its_tensors():
    pieces = [Piece(name, slice(0, 3), 4 * index, torch.Size([3])) for index, name in enumerate("abc")]
    stretch = Stretch(torch.float32, slice(16, 32), pieces)
    assert stretch.gaps == [slice(3, 4), slice(7, 8), slice(11, 16)]
    assert stretch.runs(without=frozenset()) == [slice(0, 16)]
    assert stretch.runs(without=frozenset("c")) == [slice(0, 8)]
