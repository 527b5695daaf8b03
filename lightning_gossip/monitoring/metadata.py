"""The ``metadata.json`` of a run: its strategy, seed, hosts and library versions."""

import json
import os
import platform
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from lightning_gossip.checkpointing.disk import NO_RENAME
from lightning_gossip.host.versions import installed_version
from lightning_gossip.monitoring.run_folder import host_names
from lightning_gossip.trainer.internals.names import pl

METADATA_FILE = "metadata.json"


def record_run(folder: str, start_time: str, entries: Mapping[str, Any]) -> None:
    """Write a run's ``entries`` and its environment. Records of runs with another start time go to ``"earlier"``."""
    written = read_metadata(folder)
    record = environment_facts() | {"start_time": start_time} | dict(entries)
    earlier = written.pop("earlier", [])
    if written.get("start_time") == start_time:  # another process of this script, such as a forked `fit`, wrote it
        record = written | record
    elif written:
        earlier = [*earlier, written]
    if earlier:
        record["earlier"] = earlier
    write_metadata(folder, record)


def trainer_facts(trainer: pl.Trainer) -> dict[str, Any]:
    """Return the class and the world size of the strategy, and its arguments if it has ``hyperparameters``."""
    strategy = trainer.strategy
    kind = type(strategy)
    facts: dict[str, Any] = {"class": f"{kind.__module__}.{kind.__qualname__}"}
    arguments = getattr(strategy, "hyperparameters", None)
    if isinstance(arguments, Mapping):
        facts["arguments"] = dict(arguments)
    return {"strategy": facts, "world_size": trainer.world_size}


def environment_facts() -> dict[str, Any]:
    """Return the versions of Python and the libraries, Lightning's global seed (or None), and the host names."""
    seed = os.environ.get("PL_GLOBAL_SEED")
    return {
        "versions": {
            "python": platform.python_version(),
            "torch": torch.__version__,
            "lightning": installed_version("lightning"),
            "lightning_gossip": installed_version("lightning-gossip"),
        },
        "seed": int(seed) if seed else None,
        "hosts": host_names(),
    }


def read_metadata(folder: str) -> dict[str, Any]:
    """Return the content of ``folder/metadata.json``; empty if the file is missing or unreadable."""
    fs, path = url_to_fs(os.path.join(folder, METADATA_FILE))
    try:
        record = json.loads(fs.cat_file(path))
    except OSError, ValueError:
        return {}
    return record if isinstance(record, dict) else {}


def write_metadata(folder: str, record: Mapping[str, Any]) -> None:
    """Write ``record`` to ``folder/metadata.json`` atomically: a reader sees the old or the new file.

    The atomic writer of checkpoints does not fit here: it takes only local paths and torch's format, and syncs to disk.
    """
    fs, path = url_to_fs(os.path.join(folder, METADATA_FILE))
    data = json.dumps(record, indent=2, default=str).encode() + b"\n"
    fs.makedirs(os.path.dirname(path), exist_ok=True)
    if not isinstance(fs, LocalFileSystem):
        fs.pipe_file(path, data)  # object stores show a file only after it is complete
        return
    # the temporary file is in the same folder, because os.replace is atomic within one file system only
    temporary = Path(f"{path}.{uuid.uuid4().hex}")
    try:
        temporary.write_bytes(data)
        os.replace(temporary, path)
    except OSError as error:
        if error.errno not in NO_RENAME:
            raise
        fs.pipe_file(path, data)  # a mounted bucket is such a store
    finally:
        temporary.unlink(missing_ok=True)
