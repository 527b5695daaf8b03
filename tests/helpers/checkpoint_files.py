"""Read the files of a checkpoint as a user's program could, without the package's code for loading."""

import functools
import operator
from pathlib import Path
from typing import Any

import torch

KEY = "lightning_gossip"


def replica_file(path: Path | str, rank: int) -> Path:
    """Return the path of a rank's file for the checkpoint at ``path``."""
    save_id = torch.load(path, weights_only=True)[KEY]["save_id"]
    return Path(f"{Path(path).resolve()}.replicas", save_id, f"rank_{rank}.pt")


def stored(path: Path | str, rank: int) -> dict[str, Any]:
    """Return a rank's file as it is, with None for the tensors that other files have."""
    return torch.load(replica_file(path, rank), weights_only=True)


def replica_of(path: Path | str, rank: int) -> dict[str, Any]:
    """Return a rank's file, with the tensors to which it refers."""
    replica = stored(path, rank)
    assert replica[KEY]["rank"] == rank
    for keys, (file, there, part) in replica[KEY]["references"].items():
        value = at(torch.load(path, weights_only=True) if file < 0 else stored(path, file), there)
        at(replica, keys[:-1])[keys[-1]] = value if part is None else value.narrow(*part)
    return replica


def at(tree: Any, keys: tuple[Any, ...]) -> Any:
    return functools.reduce(operator.getitem, keys, tree)
