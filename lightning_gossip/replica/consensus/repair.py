"""Values from the healthy replicas for the tensors of damaged ones.

A replica replaces all tensors of a damaged kind, because those that are still finite may be about to overflow.
Parameters and running statistics become the mean of the healthy replicas, so the consensus model is that mean too.
Other buffers are copied from the first healthy rank.
"""

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor, nn

from lightning_gossip.coordination.collectives import (
    all_reduce_,
    broadcast_,
    collective_device,
    gathered_json,
    group_rank,
)
from lightning_gossip.replica.checks.health import Kind, nonfinite_among, tensors_by_kind
from lightning_gossip.replica.comparison import agree
from lightning_gossip.replica.consensus.mean import MESSAGE, messages
from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.tensors import elements_of, has_mean, wide


def healthy_values(module: nn.Module, damaged: Collection[Kind], replica: int) -> dict[str, Tensor]:
    """Return the values that this rank must load, in host memory; a collective that changes nothing.

    A kind of tensors that is damaged on all ranks is left out.

    Args:
        module: this rank's replica.
        damaged: the kinds of tensors that are not finite on this rank.
        replica: number of this rank's replica. All ranks of a replica must keep the same parameters.
    """
    replicas, reports = zip(*gathered_json([replica, list(damaged)]), strict=True)
    ranks = range(len(reports))
    diverged = {replicas[rank] for rank in ranks if "parameters" in reports[rank]}
    values: dict[str, Tensor] = {}
    for kind, tensors in tensors_by_kind(module).items():
        targets = {rank for rank in ranks if kind in reports[rank]}
        if kind != "buffers":
            targets |= {rank for rank in ranks if replicas[rank] in diverged}
        sources = [rank for rank in ranks if rank not in targets]
        if targets and sources:
            own = elements_of(tensors, agree(tensors).differing)
            values |= _mean_of(own, sources[:1] if kind == "buffers" else sources, keeps=group_rank() in targets)
    return values


def replace_by_finite_(result: Tensor, own: Tensor, averages: bool) -> None:
    """Write the mean or the first of the ranks' healthy values of ``own`` to ``result``, if any; a collective."""
    tensors = {"": own}
    damaged = gathered_json(bool(nonfinite_among(tensors, may_be_infinite=() if averages else tensors)))
    if any(damaged):
        sources = [rank for rank, is_damaged in enumerate(damaged) if not is_damaged]
        if sources:
            result.copy_(_mean_of(tensors, sources if averages else sources[:1], keeps=True)[""])


def _mean_of(own: Mapping[str, Tensor], sources: Sequence[int], keeps: bool) -> dict[str, Tensor]:
    """Return the mean over the ranks ``sources``, or the first one's integers; nothing unless this rank ``keeps``."""
    result = {name: torch.empty(t.shape, dtype=t.dtype, device=HOST) for name, t in own.items()} if keeps else {}
    for message in messages(own, MESSAGE):
        flat = message.read(own, collective_device())
        if len(sources) > 1 and has_mean(flat):
            flat = flat.to(wide(flat.dtype)).div_(len(sources))
            if group_rank() not in sources:
                flat.zero_()
            all_reduce_(torch.view_as_real(flat) if flat.is_complex() else flat)
        else:
            broadcast_(flat.view(torch.uint8), sources[0])
        if keeps:
            message.write(flat.to(message.dtype), result)
    return result
