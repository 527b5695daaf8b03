"""The package's own tensors do not follow `torch.set_default_device`."""

from __future__ import annotations

import torch

from lightning_gossip.replica import tensors


def test_a_hash_does_not_depend_on_the_default_device():
    values = torch.arange(2**17)
    expected = tensors.digest(values)
    tensors._weights.cache_clear()
    with torch.device("meta"):
        assert tensors.digest(values) == expected
