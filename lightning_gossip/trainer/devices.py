"""Assignment of a node's ranks to its devices, which several ranks may share (``replicas_per_node``)."""

from collections.abc import Sequence

import torch

from lightning_gossip.arguments import check_integer


def assign_devices(devices: Sequence[torch.device], ranks: int) -> list[torch.device]:
    """Return the device of each local rank, round-robin. Lightning's strategies take the list as ``parallel_devices``.

    Example::

        devices = assign_devices([torch.device("cuda", 0), torch.device("cuda", 1)], 3)  # cuda:0, cuda:1, cuda:0
        backend = "gloo" if shares_gpu(devices) else None

    Raises:
        ValueError: if there is no device, or ``ranks`` is not a positive integer.
    """
    if not devices:
        raise ValueError(f"`devices` must contain at least one device, got {devices!r}")
    return [devices[rank % len(devices)] for rank in range(check_integer("ranks", ranks, low=1))]


def shares_gpu(devices: Sequence[torch.device]) -> bool:
    """Return whether a GPU occurs more than once among the ranks' devices. NCCL does not allow that."""
    gpus = [device for device in devices if device.type != "cpu"]
    return len(set(gpus)) < len(gpus)


def describe_devices(devices: Sequence[torch.device], first_rank: int = 0) -> str:
    """Return which rank has which device, such as ``"ranks 0, 2 on cuda:0; rank 1 on cuda:1"``."""
    ranks: dict[torch.device, list[str]] = {}
    for rank, device in enumerate(devices, first_rank):
        ranks.setdefault(device, []).append(str(rank))
    return "; ".join(f"rank{'s' * (len(own) > 1)} {', '.join(own)} on {device}" for device, own in ranks.items())
