"""Inputs of a plan: the size of a model, and the time of its training step on this host."""

from __future__ import annotations

import math
import re
import statistics
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

_MULTIPLES = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9}
MOST_MEASURED = 250_000_000
"""Largest number of parameters to measure; with gradients and momentum they take 3 GB."""
_LAYERS, _BATCH, _STEPS = 4, 32, 10
_ADAPTER, _FROZEN = re.compile(r"lora_|modules_to_save"), "base_layer."  # in the names that peft gives


def parse_parameters(text: str) -> int:
    """Read a number of parameters such as 25M, 1.3B or 4810.

    Raises:
        ValueError: if ``text`` is not such a number.
    """
    digits = text.strip().rstrip("kKmMbBgG")
    multiple = _MULTIPLES.get(text.strip()[len(digits) :].lower())
    try:
        number = float(digits.replace(",", "").replace("_", ""))
    except ValueError:
        number = math.nan
    if multiple is None or not math.isfinite(number) or round(number * multiple) < 1:
        raise ValueError(f"`parameters` must be a number above 0, such as 4810, 25M or 1.3B, got {text!r}")
    return round(number * multiple)


def read_checkpoint(file: Path) -> tuple[int, int]:
    """Return the number and the size in bytes of a model's trained parameters. Shared storages count once.

    These are the parameters with a state in the checkpoint's optimizers. Without such states they are the adapters of
    ``peft``, if the model has any, and else all floating-point tensors.

    Args:
        file: a Lightning ``.ckpt``, a state_dict, a dict with one under "model", a ``.safetensors`` file, or a folder
            of such files as ``save_pretrained`` writes it.

    Raises:
        ValueError: if it does not contain a model.
    """
    loaded = _safetensors(file) if file.is_dir() or file.suffix == ".safetensors" else _load(file)
    named = _tensors_of(loaded)
    if not named:
        raise ValueError(f"`checkpoint` must contain the state_dict of a model, got {str(file)!r} without one")
    adapters = [tensor for name, tensor in named.items() if _ADAPTER.search(name)]
    whole = not any(_FROZEN in name for name in named)  # a file with adapters alone has nothing frozen
    kept = named.values() if whole or not adapters else adapters
    distinct = {(t.untyped_storage().data_ptr(), t.storage_offset(), t.shape): t for t in kept}
    trained = _optimized(loaded, named.values()) or list(distinct.values())
    return sum(t.numel() for t in trained), sum(t.nbytes for t in trained)


def _optimized(loaded: Mapping[str, Any], tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return a tensor like each parameter with an optimizer state; none unless all states show their shapes."""
    by_shape = {tensor.shape: tensor for tensor in tensors}
    shapes = []
    for optimizer in loaded.get("optimizer_states", ()):
        if not (states := optimizer.get("state")):  # as under SGD without momentum
            return []
        for state in states.values():
            own = (value.shape for value in state.values() if isinstance(value, Tensor))
            shapes.append(max(own, key=lambda shape: (shape.numel(), len(shape)), default=None))
    found = [by_shape[shape] for shape in shapes if shape in by_shape]
    return found if len(found) == len(shapes) else []


def _safetensors(path: Path) -> dict[str, Tensor]:
    try:
        from safetensors import SafetensorError
        from safetensors.torch import load_file
    except ModuleNotFoundError as error:
        raise ValueError(f"`checkpoint` {str(path)!r} needs safetensors. Run `pip install safetensors`.") from error
    files = sorted(path.glob("*.safetensors")) if path.is_dir() else [path]
    try:
        return {name: tensor for file in files for name, tensor in load_file(file).items()}
    except (OSError, SafetensorError) as error:
        raise ValueError(f"`checkpoint` must be readable by safetensors, got {str(path)!r}: {error}") from error


def _load(file: Path) -> Any:
    try:
        return torch.load(file, map_location="cpu", weights_only=True, mmap=True)
    except OSError as error:
        raise ValueError(f"`checkpoint` must be a file from torch.save, got {str(file)!r}: {error}") from error
    except Exception as error:
        first = str(error).strip().partition("\n")[0]
        raise ValueError(
            f"`checkpoint` must be a file that torch.load(weights_only=True) can read, got {str(file)!r}: {first}"
        ) from error


def _tensors_of(loaded: Any) -> dict[str, Tensor]:
    for key in ("state_dict", "model"):
        if isinstance(loaded, Mapping) and isinstance(loaded.get(key), Mapping):
            loaded = loaded[key]
    found = loaded.items() if isinstance(loaded, Mapping) else ()
    return {str(name): value for name, value in found if isinstance(value, Tensor) and value.is_floating_point()}


def measure_step(parameters: int) -> float:
    """Measure the training step of a perceptron with about this number of parameters on this host, in milliseconds.

    The result is the median of ten steps with a batch of 32 and SGD with momentum, on a GPU if there is one.

    Raises:
        ValueError: if there are too many parameters.
    """
    if parameters > MOST_MEASURED:
        raise ValueError(
            f"`measure` needs a model of at most {MOST_MEASURED:,} parameters, got {parameters:,}. Pass `step_ms`."
        )
    device = "cuda" if torch.cuda.is_available() else "cpu"
    width = max(1, round(math.sqrt(parameters / _LAYERS)))
    layers: list[nn.Module] = []
    for _ in range(_LAYERS):
        layers += [nn.Linear(width, width, bias=False), nn.ReLU()]
    with torch.random.fork_rng():
        network = nn.Sequential(*layers).to(device)
        optimizer = torch.optim.SGD(network.parameters(), lr=1e-3, momentum=0.9)
        x = torch.randn(_BATCH, width, device=device)
    seconds = []
    for _ in range(2 + _STEPS):
        start = time.perf_counter()
        optimizer.zero_grad()
        network(x).square().mean().backward()
        optimizer.step()
        if device == "cuda":
            torch.cuda.synchronize()
        seconds.append(time.perf_counter() - start)
    return 1e3 * statistics.median(seconds[2:])
