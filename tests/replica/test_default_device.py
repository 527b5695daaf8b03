"""The package's own tensors do not follow `torch.set_default_device`."""

import ast
from pathlib import Path

import torch

from lightning_gossip.replica import tensors


def test_a_hash_does_not_depend_on_the_default_device():
    values = torch.arange(2**17)
    expected = tensors.digest(values)
    tensors._weights.cache_clear()
    with torch.device("meta"):
        assert tensors.digest(values) == expected


def test_every_new_tensor_of_a_training_names_its_device():
    makers = {
        f"torch.{name}" for name in "arange as_tensor empty full ones rand randint randn randperm tensor zeros".split()
    }
    package = Path(tensors.__file__).parents[1]
    unnamed = [
        f"{file.relative_to(package)}:{node.lineno}"
        for file in package.rglob("*.py")
        if package / "tools" not in file.parents
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in makers
        if "device" not in [keyword.arg for keyword in node.keywords]
    ]
    assert unnamed == []
