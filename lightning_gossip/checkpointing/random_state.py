"""The states of a process's random number generators, in a form that loads without running code."""

import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

_NUMPY = ("name", "keys", "position", "has_gauss", "cached")


def rng_state(with_gpus: bool = True) -> dict[str, Any]:
    """Return the states of the random number generators of this process, as tensors and numbers."""
    version, words, gauss = random.getstate()
    # numpy's global generator, which many datasets and transforms use
    numpy: dict[str, Any] = dict(zip(_NUMPY, np.random.get_state(legacy=True), strict=True))
    gpus = torch.cuda.get_rng_state_all() if with_gpus and torch.cuda.is_available() else []
    return {
        "python": {"version": version, "words": torch.tensor(words, device="cpu"), "gauss": gauss},
        "torch": torch.get_rng_state(),
        "cuda": gpus,
        "numpy": numpy | {"keys": torch.tensor(numpy["keys"].astype(np.int64), device="cpu")},
    } | ({"current_gpu": torch.cuda.current_device()} if gpus else {})


def restore_rng_state(state: Mapping[str, Any]) -> None:
    """Restore all random number generators from the result of :func:`rng_state`."""
    python = state["python"]
    numpy = state["numpy"]
    random.setstate((python["version"], tuple(python["words"].tolist()), python["gauss"]))
    torch.set_rng_state(state["torch"])
    if len(state["cuda"]) == torch.cuda.device_count():
        torch.cuda.set_rng_state_all(state["cuda"])
    if "current_gpu" in state and torch.cuda.device_count():  # this rank may have another GPU than when it saved
        torch.cuda.set_rng_state(state["cuda"][state["current_gpu"]])
    keys = numpy["keys"].numpy().astype(np.uint32)
    np.random.set_state((numpy["name"], keys, numpy["position"], numpy["has_gauss"], numpy["cached"]))
