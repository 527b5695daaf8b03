"""Checkpoint files: an ordinary ``.ckpt`` with the consensus model, and a replica file for each rank beside it.

::

    last.ckpt                              the file that Lightning loads; contains a save id
    last.ckpt.replicas/<save id>/rank_0.pt the complete checkpoint of each rank
                                 rank_1.pt

The replica files of a save are complete before its ``.ckpt`` is renamed to its final name, and only then are those of
the previous save removed. A ``.ckpt`` therefore always refers to complete files, even if a process is killed. If
somebody else removes a ``.ckpt``, the next save into the same folder removes its replica files.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import random
import re
import uuid
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, TypeGuard

import numpy as np
import torch
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem
from typing_extensions import override

from lightning_gossip.integration.names import (
    _PATH,
    AsyncCheckpointIO,
    CheckpointIO,
    TorchCheckpointIO,
    _WrappingCheckpointIO,
    get_filesystem,
)
from lightning_gossip.membership.plain_data import REFUSED

KEY = "lightning_gossip"
"""Key of this package's entry in a checkpoint."""


_SAVE_ID = re.compile(r"[0-9a-f]{16}")


def new_save_id() -> str:
    """Return the id of a save: 16 hexadecimal digits."""
    return uuid.uuid4().hex[:16]


class ReplicaFileError(RuntimeError):
    """Error for a replica file that is missing, incomplete, or from another save; the message names the file."""


class AtomicCheckpointIO(TorchCheckpointIO):
    """Lightning's ``TorchCheckpointIO``, but it writes to a temporary file in the target folder and renames it.

    Lightning writes elsewhere and moves the file. Between file systems this is a copy, which a kill leaves incomplete.
    """

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], path: _PATH, storage_options: Any | None = None) -> None:
        target = _local_path(path)
        if storage_options is not None or target is None:
            super().save_checkpoint(checkpoint, path, storage_options)  # remote file systems write whole objects
            return
        target.parent.mkdir(parents=True, exist_ok=True)
        temporary = target.with_name(f".{target.name}.tmp")  # always the same name, so that the next save overwrites it
        try:
            with temporary.open("wb") as file:
                torch.save(checkpoint, file)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, target)
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise


def _local_path(path: _PATH) -> Path | None:
    """Return a local ``path`` with ``~`` and ``file://`` resolved, as Lightning does; None for a remote one."""
    filesystem, name = url_to_fs(str(path))
    return Path(name) if isinstance(filesystem, LocalFileSystem) else None


def is_wrapper(checkpoint_io: CheckpointIO) -> TypeGuard[_WrappingCheckpointIO]:
    """Whether ``checkpoint_io`` wraps another one."""
    return isinstance(checkpoint_io, _WrappingCheckpointIO)


def synchronous(checkpoint_io: CheckpointIO) -> CheckpointIO:
    """Return the plugin that writes synchronously: replica files must be complete before their ``.ckpt``."""
    while isinstance(checkpoint_io, AsyncCheckpointIO) and checkpoint_io.checkpoint_io is not None:
        checkpoint_io = checkpoint_io.checkpoint_io
    return checkpoint_io


def mapped(checkpoint_io: CheckpointIO, path: _PATH, weights_only: bool | None) -> dict[str, Any]:
    """Load a checkpoint; of an ordinary local file, only the parts that are used take memory."""
    if type(synchronous(checkpoint_io)) is AtomicCheckpointIO and (local := _local_path(path)) is not None:
        return dict(torch.load(local, "cpu", weights_only=weights_only, mmap=True))
    return checkpoint_io.load_checkpoint(path, weights_only=weights_only)


def replica_folder(path: _PATH) -> str:
    """Return the folder of all replica files of the checkpoint at ``path``."""
    return f"{path}.replicas"


def replica_path(path: _PATH, save_id: str, rank: int) -> str:
    """Return the path of a rank's file in a save."""
    return f"{replica_folder(path)}/{save_id}/rank_{rank}.pt"


def followed(path: _PATH) -> str:
    """Return a local ``path`` with symbolic links resolved, because replica files are beside the target."""
    local = _local_path(path)
    return str(path) if local is None else os.path.realpath(local)


def load_replica(
    checkpoint_io: CheckpointIO, path: _PATH, save_id: str, rank: int, weights_only: bool | None
) -> dict[str, Any]:
    """Load a rank's replica file of the save that the ``.ckpt`` at ``path`` refers to.

    Args:
        checkpoint_io: the plugin that wrote the file.
        path: path of the ``.ckpt``.
        save_id: save id in the ``.ckpt``.
        rank: rank of this process.
        weights_only: the value with which the ``.ckpt`` was loaded. None: torch's default, which does not run code from
            the file unless ``TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD`` is set.

    Raises:
        ReplicaFileError: if the file is missing, incomplete, rejected, or from another save or rank.
    """
    file = replica_path(path, save_id, rank)
    try:
        loaded = checkpoint_io.load_checkpoint(file, weights_only=weights_only)
    except FileNotFoundError as error:
        raise ReplicaFileError(f"replica file {file} is missing") from error
    except pickle.UnpicklingError as error:
        refused = REFUSED.search(str(error))
        if refused is None:
            raise ReplicaFileError(f"replica file {file} is incomplete or unreadable ({error})") from error
        name = refused[1]
        raise ReplicaFileError(
            f"replica file {file} contains {name}, which torch does not load by default. If you trust it, call"
            f" `torch.serialization.add_safe_globals([{name.rpartition('.')[2]}])`. If you trust the whole file, use"
            " `fit(…, weights_only=False)`"
        ) from error
    except Exception as error:
        raise ReplicaFileError(
            f"replica file {file} is incomplete or unreadable ({type(error).__name__}: {error})"
        ) from error
    entry = loaded.get(KEY, {}) if isinstance(loaded, Mapping) else {}
    if (entry.get("save_id"), entry.get("rank")) != (save_id, rank):
        raise ReplicaFileError(
            f"replica file {file} belongs to save {entry.get('save_id')!r} and rank {entry.get('rank')!r},"
            f" not to save {save_id!r} and rank {rank}"
        )
    return dict(loaded)


def exists(path: _PATH) -> bool:
    """Whether a file or folder exists at ``path``."""
    return bool(get_filesystem(path).exists(str(path)))


def other_saves(path: _PATH, save_id: str) -> list[str]:
    """Return the ids of all other saves to ``path`` with replica files, including interrupted saves."""
    folder = replica_folder(path)
    if not exists(folder):
        return []
    names = (os.path.basename(str(entry).rstrip("/")) for entry in get_filesystem(folder).ls(folder, detail=False))
    return [name for name in names if name != save_id]


def orphans(path: _PATH, saved: Collection[str], since: float) -> list[str]:
    """Return the folders of replica files beside those of ``path`` whose ``.ckpt`` no longer exists.

    Only local file systems are searched. Folders whose ``.ckpt`` another run may still be writing are left out.

    Args:
        path: path of a ``.ckpt``.
        saved: all paths that this run has written.
        since: start of this run, in seconds since the epoch; older folders are included too.
    """
    local = _local_path(path)
    if local is None:
        return []
    own = {_local_path(other) for other in saved}
    found = []
    for folder in local.parent.glob("*.replicas"):
        target = folder.with_name(folder.name.removesuffix(".replicas"))
        temporary = target.with_name(f".{target.name}.tmp")
        saves = list(folder.iterdir()) if folder.is_dir() else []
        ours = bool(saves) and all(_SAVE_ID.fullmatch(save.name) for save in saves)
        if ours and not os.path.lexists(target) and not temporary.exists():
            newest = max((file.stat().st_mtime for save in saves for file in (save, *save.glob("*"))), default=since)
            if target in own or newest < since:
                found.append(str(folder))
    return found


def remove_saves(checkpoint_io: CheckpointIO, path: _PATH, save_ids: Iterable[str]) -> None:
    """Remove the replica files of the given saves to ``path``, if they still exist."""
    for save_id in save_ids:
        remove(checkpoint_io, f"{replica_folder(path)}/{save_id}")


def remove(checkpoint_io: CheckpointIO, path: _PATH) -> None:
    """Remove a file or folder; another process may remove it at the same time."""
    with contextlib.suppress(FileNotFoundError):
        checkpoint_io.remove_checkpoint(path)


def remove_save(checkpoint_io: CheckpointIO, path: _PATH, save_id: str) -> None:
    """Remove the replica files of an interrupted save, unless the ``.ckpt`` already refers to them."""
    folder = replica_folder(path)
    with contextlib.suppress(Exception):  # without a readable checkpoint, nothing refers to the files
        if checkpoint_io.load_checkpoint(path, weights_only=True)[KEY]["save_id"] == save_id:
            return
    remove(checkpoint_io, f"{folder}/{save_id}")
    if (local := _local_path(folder)) is not None:
        with contextlib.suppress(OSError):  # fails unless the folder exists and is empty
            local.rmdir()


def rng_state() -> dict[str, Any]:
    """Return the states of all random number generators of this process, as tensors and numbers."""
    version, words, gauss = random.getstate()
    state: dict[str, Any] = {
        "python": {"version": version, "words": torch.tensor(words), "gauss": gauss},
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state_all() if torch.cuda.is_available() else [],
    }
    # numpy's global generator, which many datasets and transforms use
    legacy: Any = np.random.get_state(legacy=True)
    name, keys, position, has_gauss, cached = legacy
    state["numpy"] = {
        "name": name,
        "keys": torch.tensor(keys.astype(np.int64)),
        "position": position,
        "has_gauss": has_gauss,
        "cached": cached,
    }
    return state


def restore_rng_state(state: Mapping[str, Any]) -> None:
    """Restore all random number generators from the result of :func:`rng_state`."""
    python, numpy = state["python"], state["numpy"]
    random.setstate((python["version"], tuple(python["words"].tolist()), python["gauss"]))
    torch.set_rng_state(state["torch"])
    if len(state["cuda"]) == torch.cuda.device_count():
        torch.cuda.set_rng_state_all(state["cuda"])
    keys = numpy["keys"].numpy().astype(np.uint32)
    np.random.set_state((numpy["name"], keys, numpy["position"], numpy["has_gauss"], numpy["cached"]))
