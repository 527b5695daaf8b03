"""Which tensors have memory in common."""

import pytest
import torch
from torch import Tensor, nn

from lightning_gossip.replica.tied import distinct, outside

BASE = torch.zeros(4, 6)
FLAT = BASE.view(-1)


KEPT: list[tuple[list[Tensor], list[int]]] = [
    ([BASE, torch.zeros(4, 6)], [0, 1]),
    ([BASE, BASE], [0]),
    ([BASE, BASE.t()], [0]),
    ([BASE[1], BASE], [1]),
    ([BASE[1], BASE[2], BASE[0]], [0, 1, 2]),
    ([BASE[:, :2], BASE[:, 2:]], [0, 1]),
    ([BASE[:, :2], BASE[:, 2:], BASE[:, 3]], [0, 1]),
    ([BASE, BASE.view(torch.complex64), BASE.view(torch.bfloat16)[:, 1:2]], [0]),
    ([BASE[:1].expand(3, 6), BASE[0]], [0]),
    ([torch.zeros(0), torch.zeros(0), torch.eye(2).to_sparse(), torch.empty(3, device="meta")], [0, 1, 2, 3]),
]
"""Tensors, and the indices of those that stay."""


def test_each_piece_of_memory_belongs_to_one_parameter() -> None:
    for tensors, kept in KEPT:
        parameters = {str(index): nn.Parameter(tensor) for index, tensor in enumerate(tensors)}
        assert list(distinct(parameters)) == [str(index) for index in kept]


def test_trained_parameters_must_not_overlap_in_another_way() -> None:
    for one, other in [(FLAT[:12], FLAT[11:13]), (BASE[:, :3], BASE[:, 2:]), (BASE[1], BASE[:, 1])]:
        parameters = {"one": nn.Parameter(one), "other": nn.Parameter(other)}
        with pytest.raises(ValueError, match="have a part of their memory in common"):
            distinct(parameters)
        parameters["one"].requires_grad_(False)
        assert len(distinct(parameters)) == 2


def test_a_trainable_parameter_does_not_give_way_to_a_frozen_one() -> None:
    whole, rows, same = nn.Parameter(BASE, requires_grad=False), nn.Parameter(BASE[:2]), nn.Parameter(BASE[:2])
    assert list(distinct({"whole": whole, "rows": rows, "same": same})) == ["whole", "rows"]
    whole.requires_grad_(True)
    assert list(distinct({"whole": whole, "rows": rows, "same": same})) == ["whole"]


def test_parameters_that_move_are_noticed() -> None:
    one, other = nn.Parameter(torch.zeros(3)), nn.Parameter(torch.zeros(3))
    parameters = {"one": one, "other": other}
    assert len(distinct(parameters)) == 2
    other.data = one.data
    assert len(distinct(parameters)) == 1
    other.data = one.data.clone()
    assert len(distinct(parameters)) == 2


def test_only_tensors_without_common_memory_are_outside() -> None:
    buffers = {"first": FLAT[:7], "last": FLAT[21:], "column": BASE[:, 5]}
    assert list(outside(buffers, {"row": BASE[1], "gap": BASE[:, 2]})) == ["last"]
