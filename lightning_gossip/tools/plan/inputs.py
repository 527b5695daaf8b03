"""Inputs of a plan: the size of a model, and the time of its training step on this host."""

import json
import math
import re
import statistics
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

_MULTIPLES = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}
_SHARD = re.compile(r"-(\d+)-of-(\d+)(?=\.)")
_MODELS = ("adapter_model.safetensors", "adapter_model.bin", "model.safetensors", "pytorch_model.bin")
"""Files of ``save_pretrained``. A folder may hold its model several times, and the first of these counts."""
MOST_MEASURED = 250_000_000
"""Largest number of parameters to measure; with gradients and momentum they take 3 GB."""
_LAYERS = 4
_BATCH = 32
_STEPS = 10
# in the names that peft gives
_ADAPTER = re.compile(r"lora_|modules_to_save")
_FROZEN = "base_layer."


def parse_parameters(text: str) -> int:
    """Read a number of parameters such as 4810, 25M or 1.3B.

    Raises:
        ValueError: if ``text`` is not such a number.
    """
    lower = text.strip().lower()
    digits = lower.rstrip("".join(_MULTIPLES))
    multiple = _MULTIPLES.get(lower[len(digits) :], math.nan)
    try:
        number = float(digits) * multiple
    except ValueError:
        number = math.nan
    if not 1 <= number <= 1e15 or (multiple == 1 and not number.is_integer()):
        raise ValueError(f"`parameters` must be a number above 0, such as 4810, 25M or 1.3B, got {text!r}")
    return round(number)


def read_checkpoint(file: Path) -> tuple[int, int]:
    """Return the number and the size in bytes of a model's trained parameters. Shared storages count once.

    These are the parameters with a state in the checkpoint's optimizers. Without such states they are the adapters of
    ``peft``, if the model has any, and else all floating-point tensors.

    Args:
        file: a Lightning ``.ckpt``, a state_dict, a dict with one under "model", a ``.safetensors`` file, or a folder
            as ``save_pretrained`` writes it. A shard stands for all shards of its model.

    Raises:
        ValueError: if it does not contain a model, or a shard is missing.
    """
    loaded = [_safetensors(part) if part.suffix == ".safetensors" else _load(part) for part in _files(file)]
    named = {name: tensor for part in loaded for name, tensor in _tensors_of(part).items()}
    if not named:
        raise ValueError(f"`checkpoint` must contain the state_dict of a model, got {str(file)!r} without one")
    adapters = [tensor for name, tensor in named.items() if _ADAPTER.search(name)]
    whole = not any(_FROZEN in name for name in named)  # a file with adapters alone has nothing frozen
    kept = named.values() if whole or not adapters else adapters
    distinct = {(t.untyped_storage().data_ptr(), t.storage_offset(), t.shape): t for t in kept}
    trained = _optimized(loaded[0], named.values()) or list(distinct.values())
    return sum(t.numel() for t in trained), sum(t.nbytes for t in trained)


def _files(path: Path) -> list[Path]:
    """Return the files of one model."""
    if not path.is_dir():
        found = [path]
    else:
        whole = defaultdict(list)
        for file in sorted(path.iterdir()):
            whole[_SHARD.sub("", file.name).removesuffix(".index.json")].append(file)
        known = [whole[name] for name in _MODELS if name in whole]
        found = known[0] if known else sorted(path.glob("*.safetensors"))
        if index := next((file for file in found if file.name.endswith(".index.json")), None):
            try:
                found = [path / name for name in json.loads(index.read_bytes())["weight_map"].values()]
            except OSError, ValueError, LookupError, TypeError, AttributeError:
                raise ValueError(f"`checkpoint` has no `weight_map` in {str(index)!r}. Download it again.") from None
    files = set(found)
    for file in set(found):
        if shard := _SHARD.search(file.name):
            numbers = (str(number).zfill(len(shard[1])) for number in range(1, int(shard[2]) + 1))
            files |= {file.with_name(_SHARD.sub(f"-{number}-of-{shard[2]}", file.name)) for number in numbers}
    if files != {path}:
        missing = sorted(file.name for file in files if not file.exists())
        if missing:
            raise ValueError(
                f"`checkpoint` {str(path)!r} lacks {missing[0]}. Download all shards, or pass `parameters`."
            )
    return sorted(files)


def _optimized(loaded: Mapping[str, Any], tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return a tensor like each parameter with an optimizer state; none unless all states show their shapes."""
    by_shape = defaultdict(list)
    for tensor in tensors:
        by_shape[tuple(tensor.shape)].append(tensor)
    found = []
    for optimizer in loaded.get("optimizer_states", ()):
        if not (states := optimizer.get("state")):  # as under SGD without momentum
            return []
        for state in states.values():
            if not (alike := by_shape.get(_shape_of(state))):
                return []
            found.append(alike.pop())
    return found


def _shape_of(state: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the shape of the parameter with this state. Adafactor keeps the means of its rows and columns."""
    shapes = {name: tuple(value.shape) for name, value in state.items() if isinstance(value, Tensor)}
    if "row_var" in shapes:  # torch's
        return (*shapes["row_var"][:-1], shapes["col_var"][-1])
    if "exp_avg_sq_row" in shapes:  # that of transformers
        return (*shapes["exp_avg_sq_row"], shapes["exp_avg_sq_col"][-1])
    return max(shapes.values(), key=lambda shape: (math.prod(shape), len(shape)), default=())


def _safetensors(path: Path) -> dict[str, Tensor]:
    try:
        from safetensors import SafetensorError
        from safetensors.torch import load_file
    except ModuleNotFoundError as error:
        raise ValueError(f"`checkpoint` {str(path)!r} needs safetensors. Run `pip install safetensors`.") from error
    try:
        return load_file(path)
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
