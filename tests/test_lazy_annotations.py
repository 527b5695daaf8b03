"""A script's annotations may name what only a type checker imports, so the package never evaluates them."""

import ast
import inspect
from annotationlib import Format
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import nn

import lightning_gossip
from lightning_gossip import LocalSGDStrategy
from lightning_gossip.compression.cast import Cast
from lightning_gossip.compression.codec import check_codec
from lightning_gossip.replica.consensus.modes import Modes

if TYPE_CHECKING:
    from typing import Self

    from torch import Generator, Tensor

OF_LIBRARIES = {
    "inspect.signature(DistributedDataParallel)",
    "inspect.signature(FabricDDPStrategy)",
    "inspect.signature(ELEMENT_WISE[path])",
    "inspect.signature(construct)",
    "inspect.signature(init)",
    "get_type_hints(init)",
    "get_type_hints(options)",
}
"""Calls that see only the code of torch, Lightning and this package."""


def test_a_layer_with_its_own_eval():
    class Merging(nn.Linear):
        def eval(self) -> Self:
            self.is_merged = True
            return super().eval()

    Modes(nn.Sequential(layer := Merging(1, 1)).eval()).find()
    assert layer.is_merged


def test_a_codec_that_takes_a_generator():
    class Random(Cast):
        needs_generator = True

        def encode(self, values: Tensor, generator: Generator | None = None) -> Tensor:
            return super().encode(values)

    check_codec(Random(torch.float16))


def test_a_subclass_of_a_strategy():
    class Weighted(LocalSGDStrategy):
        def __init__(self, weights: Tensor) -> None:
            super().__init__()

    assert list(inspect.signature(Weighted, annotation_format=Format.FORWARDREF).parameters) == ["weights"]


def test_no_other_call_evaluates_annotations():
    evaluating = ("signature", "get_type_hints", "get_annotations", "getfullargspec")
    files = Path(lightning_gossip.__file__).parent.rglob("*.py")
    calls = [node for file in files for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Call)]
    found = {ast.unparse(call) for call in calls if ast.unparse(call.func).rpartition(".")[2] in evaluating}
    assert {call for call in found if "FORWARDREF" not in call} == OF_LIBRARIES
