"""State of the whole server: collected from all shards for a checkpoint, and loaded into any number of shards."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.parameter_server.protocol import (
    Message,
    Position,
    encode,
    fields,
    receive_json,
    receive_tensors,
    require,
    size_of,
    state_tensors,
)
from lightning_gossip.parameter_server.requests import Job, ask, ask_for_json
from lightning_gossip.parameter_server.shard import ShardState
from lightning_gossip.parameter_server.updates import Partition
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.link import Link

log = logging.getLogger(__name__)


def fetch(partition: Partition, step: int, training: int, link: Link, shard: int) -> ShardState:
    """Get the state of one shard. Runs in the link's thread."""
    setup = partition.setups[shard]
    answer = ask_for_json(link, Header(Message.SAVE, step, 0, number=training))
    data = fields(receive_json(link, answer), {"version": int, "pushes": dict, "stepped": bool})
    parameters = setup.allocate()
    optimizer = setup.allocate_state() if data["stepped"] else None
    tensors = state_tensors(parameters, optimizer)
    following = link.receive_header()
    fits = following.nbytes == size_of(tensors) and following.layout == setup.fingerprint
    require(following.kind == Message.TENSORS and fits, f"expected TENSORS, got {following}")
    receive_tensors(link, tensors)
    pushes = {int(worker): count for worker, count in data["pushes"].items()}
    return ShardState(data["version"], pushes, parameters, optimizer)


def gather(partition: Partition, states: Sequence[ShardState], numbers: Mapping[int, int]) -> dict[str, Any]:
    """Combine the shards' states into one of tensors, numbers and strings that does not depend on their number.

    Args:
        partition: partition of the parameters.
        states: states of the shards, in order.
        numbers: number of the last worker of each rank. The result has ranks in place of worker numbers.
    """
    ranks = {worker: rank for rank, worker in numbers.items()}
    optimizer = None
    if partition.optimizer is not None and all(state.optimizer is not None for state in states):
        optimizer = []
        for segment in range(len(partition.layout.segments)):
            parts = [state.optimizer[segment] for state in states if state.optimizer is not None]
            # scalars (step counts) are equal on all shards, unless a lost worker's push reached only some of them
            optimizer.append(
                {k: v if not v.dim() else _joined([part[k] for part in parts]) for k, v in parts[0].items()}
            )
    newest = max(states, key=lambda state: state.version)
    return {
        "layout": partition.layout.fingerprint,
        "version": newest.version,
        "pushes": {str(ranks[worker]): count for worker, count in newest.pushes.items() if worker in ranks},
        "parameters": [_joined(parts) for parts in zip(*(state.parameters for state in states), strict=True)],
        "optimizer_path": None if partition.optimizer is None else partition.optimizer.path,
        "optimizer": optimizer,
    }


def renumbered(state: Mapping[str, Any] | None, workers: Mapping[int, int]) -> dict[str, Any] | None:
    """Return ``state``, a result of :func:`gather`, for workers that have other ranks now.

    Args:
        state: state of the server, or None.
        workers: present ranks by former ranks; empty if they are the same.
    """
    if state is None or not workers:
        return None if state is None else dict(state)
    pushes = {str(workers[int(worker)]): n for worker, n in state["pushes"].items() if int(worker) in workers}
    return {**state, "pushes": pushes}


def load(
    partition: Partition, state: Mapping[str, Any], training: int, all_begin: bool, numbers: Mapping[int, int]
) -> Job:
    """Return a request that starts a training from ``state``, a result of :func:`gather`.

    The state of a different optimizer is ignored with a warning.

    Args:
        partition: partition of the parameters.
        state: state of the server.
        training: number of the training.
        all_begin: whether all workers may begin, or only the leader.
        numbers: worker numbers by rank. Counts of other ranks are left out.

    Raises:
        ValueError: if the state belongs to other parameters.
    """
    if state["layout"] != partition.layout.fingerprint:
        raise ValueError("the server's state belongs to other parameters: names, shapes or dtypes differ")
    optimizer = state["optimizer"]
    if optimizer is not None and not _fits(partition, state["optimizer_path"], optimizer):
        log.warning("the server's optimizer is reset: the saved state belongs to %s", state["optimizer_path"])
        optimizer = None
    pushes = {str(numbers[int(rank)]): n for rank, n in state["pushes"].items() if int(rank) in numbers}
    description = encode({"version": state["version"], "pushes": pushes, "stepped": optimizer is not None})

    def job(link: Link, shard: int) -> Position:
        setup = partition.setups[shard]
        parameters = [_part(partition, shard, whole) for whole in state["parameters"]]
        kept = None if optimizer is None else [{k: _part(partition, shard, v) for k, v in s.items()} for s in optimizer]
        tensors = state_tensors(parameters, kept)
        link.send(Header(Message.LOAD, 0, description.numel(), 0, training, int(all_begin)), description)
        header = Header(Message.TENSORS, 0, size_of(tensors), setup.fingerprint, training)
        return ask(link, header, tensors, answered_as=Message.LOAD)

    return job


def _joined(parts: Sequence[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))


def _part(partition: Partition, shard: int, whole: Tensor) -> Tensor:
    return whole[slice(*partition.bounds(whole.numel(), shard))].contiguous() if whole.dim() else whole


def _fits(partition: Partition, path: str | None, optimizer: Sequence[Mapping[str, Tensor]]) -> bool:
    if (
        partition.optimizer is None
        or partition.optimizer.path != path
        or len(optimizer) != len(partition.layout.segments)
    ):
        return False
    for segment, state in zip(partition.layout.segments, optimizer, strict=True):
        kept = {
            k.name: (k.dtype, () if k.is_scalar else (segment.numel,))
            for k in partition.optimizer.state_tensors(segment.dtype)
        }
        if kept != {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in state.items()}:
            return False
    return True
