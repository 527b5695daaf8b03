"""This package's entry in the checkpoints and replica files of earlier releases, and their files for Hugging Face."""

import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

from lightning_gossip.formats import NUMBERED, format_of
from lightning_gossip.host.plain_data import unpack
from lightning_gossip.host.records import folded

Entry = dict[str, Any]

HOOK_VALUES = "hook_results"
"""Key of the argument of :func:`hook_numbers` in the state of Lightning's epoch loop."""

_CHECKPOINT = -1  # as the file of a reference
_NUMBERS = (int, float, type(None), np.bool_, np.integer, np.float16, np.float32)
_IN_BOTH = ("epoch", "global_step", "optimizer_states", "lr_schedulers", "callbacks", "loops", "state")


def migrated(entry: Mapping[str, Any], path: str) -> Entry:
    """Return the ``entry`` of the file at ``path`` in today's format. :mod:`.exchanges` migrates the state in it.

    Raises:
        NewerFormat: if a later release has written the file.
    """
    result = dict(entry)
    number = format_of(entry, path)
    if number < 1:
        result = _of_replica_file(result) if "rank" in entry else _of_checkpoint(result)
        result = _with_positions(result)
    if number < 2 and result.get("content"):  # 0.12 recorded each value by itself
        result["content"] = folded(result["content"])
    return result | NUMBERED


def _of_checkpoint(entry: Entry) -> Entry:
    ranks = list(range(entry.get("world_size", 0)))  # 0.1 saved all ranks
    return {"ranks": ranks, "replica_size": 1, "content": None} | entry


def _of_replica_file(entry: Entry) -> Entry:
    """Up to 0.3, a file listed by name what the checkpoint has, and what the first rank of its replica has."""
    references = dict(entry.get("references", {}))
    first = entry.pop("first", None)
    for file, names in ((_CHECKPOINT, entry.pop("shared", ())), (first, entry.pop("copies", ()))):
        for name in names:
            keys = tuple(name.split("/", 1))
            references[keys] = (file, keys, None)
    if first is not None:
        references["optimizer_states",] = (first, ("optimizer_states",), None)
    return entry | {"references": references}


def _with_positions(entry: Entry) -> Entry:
    if entry.get("dealing"):  # up to 0.4, the queue numbered the batches of the undivided dataset
        entry["dealing"] = {"shards": 1} | entry["dealing"]
    if entry.get("rows"):
        entry["rows"] = {"samples": None} | entry["rows"]
    return entry


def change_without_record(checkpoint: Mapping[str, Any], replica: Mapping[str, Any], file: Path | None) -> str:
    """Return how a checkpoint of 0.11 or earlier has changed since it was saved; empty if nothing shows a change.

    The ``replica`` file of its first rank has the same numbers and strings, but other weights. For those, the local
    ``file`` has to be the one that this package wrote: ``torch.save`` to a path gives the archive the path's name.
    """
    for name in filter(replica.__contains__, _IN_BOTH):
        for place in _differences(checkpoint.get(name), replica[name], name):
            return f"its `{place}` has changed since they were saved"
    if file is not None and zipfile.is_zipfile(file):
        with zipfile.ZipFile(file) as archive:
            if not archive.namelist()[0].startswith("archive/"):
                return "it was written again, and has no record of the weights with which they were saved"
    return ""


def _differences(one: Any, other: Any, place: str) -> Iterator[str]:
    if isinstance(one, dict) and isinstance(other, dict):
        for key in one | other:
            if key in one and key in other:
                yield from _differences(one[key], other[key], f"{place}/{key}")
            else:
                yield f"{place}/{key}"
    elif isinstance(one, list | tuple) and isinstance(other, list | tuple) and len(one) == len(other):
        for index, pair in enumerate(zip(one, other, strict=True)):
            yield from _differences(*pair, f"{place}/{index}")
    elif isinstance(one, str | int | float) and repr(one) != repr(other):
        yield place


def position_without_record(
    counters: Mapping[str, int], done: int, steps_at: Callable[[int], int], logged_at: Callable[[int], int]
) -> dict[str, int]:
    """Return the position in a load-balanced epoch. Up to 0.3, a checkpoint had only its queue, so ``done`` is not 0.

    The file cannot be migrated by itself, because it lacks the epoch's length and ``accumulate_grad_batches``.

    Args:
        counters: Lightning's ``steps``, ``logged`` and ``batches`` now. The result has those of the epoch's start.
        done: the number of DDP's batches before the queue begins.
        steps_at, logged_at: return how far ``global_step`` and the loggers' step advance in a number of batches.
    """
    advanced = {"steps": steps_at(done), "logged": logged_at(done), "batches": done}
    return {name: count - advanced[name] for name, count in counters.items()} | {"done": done}


def stored_number(value: Any) -> tuple[Any, str]:
    """Return a number as ``weights_only`` can load it, and its NumPy dtype; empty for one of Python's."""
    return (value.item(), value.dtype.name) if isinstance(value, np.generic) else (value, "")


def hook_numbers(record: Mapping[str, Any] | None) -> Any:
    """Return today's record of ``on_train_epoch_start`` for that of 0.14, which had its attributes' current values.

    A number beside a tensor or a container may be the count of that sum, and is left out with it. The module and
    its data may depend on each other's values too.
    """
    if record is None:
        return None
    values = {}
    for path, key, _, index in record["attributes"]:
        name = (f"module.{key}", path) if path == "requires_grad" else (path, key)
        value = record["values"][index]
        is_small = isinstance(value, torch.Tensor) and len(value) < 4096  # as a packed NumPy scalar is
        values[name] = unpack(value.cpu().numpy().data)[1] if is_small else value
    mixed = {path for (path, _), value in values.items() if not isinstance(value, (*_NUMBERS, str))}
    kept = {name: value for name, value in values.items() if isinstance(value, _NUMBERS) and name[0] not in mixed}
    numbers = [(*name, *stored_number(value)) for name, value in kept.items()]
    lacking = [*record["lacking"], *(name for name in values if name not in kept)]
    is_partial = any(path.startswith(("module", "data", "stream")) for path in mixed)
    return {"numbers": numbers, "lacking": lacking, "is_partial": is_partial}


def first_rank(recorded: int | None) -> int:
    """Return the rank that wrote the checkpoint of a replica file. Up to 0.4, the file did not record it."""
    return recorded or 0


def is_hugging_face_replica(name: str) -> bool:
    """Whether a file in a checkpoint of Hugging Face's Trainer is a replica file of 0.3.0."""
    return name.startswith("replica_")


def hugging_face_replica(
    read: Callable[[], Entry], folder: Path, rank: int, world_size: int, gather: Callable[[bool], list[bool]]
) -> Entry:
    """Return a rank's replica from a checkpoint of Hugging Face's Trainer; a collective. 0.3.0 wrote no index of them.

    Args:
        read: returns the replica by the index.
        folder, rank, world_size: the checkpoint, and the place of this process.
        gather: returns a value of each rank.

    Raises:
        FileNotFoundError: if there is no index, and some rank has no file of 0.3.0 either.
    """
    try:
        return read()
    except FileNotFoundError:
        file = folder / f"replica_{rank}_of_{world_size}.pt"
        if not all(gather(file.exists())):
            raise
    return dict(torch.load(file, map_location="cpu", weights_only=True))


def hugging_face_emergency(read: Callable[[], Entry]) -> Entry:
    """Return the entry of an emergency checkpoint of Hugging Face's Trainer. 0.5 wrote no file to ``read`` it from."""
    try:
        return read()
    except FileNotFoundError:
        return {"emergency": True}
