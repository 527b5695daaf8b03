"""Defaults for the number of nodes, the number of devices and the batch size that fit where a script runs."""

import argparse
import math
import os

import torch
from lightning.pytorch.plugins.environments import SLURMEnvironment


def fill_in_sizes(args: argparse.Namespace, parser: argparse.ArgumentParser) -> None:
    """Set those of ``num_nodes``, ``devices`` and ``batch_size`` that are None, starting from the parser's defaults."""
    launched = _launched()
    nodes, devices = launched or (parser.get_default("num_nodes"), parser.get_default("devices"))
    if args.num_nodes is None:
        args.num_nodes = nodes
    if args.devices is None:
        gpus = torch.cuda.device_count()
        args.devices = gpus if not launched and 0 < gpus < devices and _can_run_on(gpus, args) else devices
    if args.batch_size is None:
        ranks = max(1, world_size(args))  # invalid options are reported later
        args.batch_size = ranks * max(1, round(parser.get_default("batch_size") / ranks))


def world_size(args: argparse.Namespace) -> int:
    """Return the number of ranks. Under torchrun and ``lightning-gossip run``, nodes may have different numbers."""
    return int(os.environ["WORLD_SIZE"]) if "TORCHELASTIC_RUN_ID" in os.environ else args.devices * args.num_nodes


def _launched() -> tuple[int, int] | None:
    """Return the number of nodes and of this node's ranks under torchrun, ``lightning-gossip run`` or SLURM."""
    if {"TORCHELASTIC_RUN_ID", "GROUP_WORLD_SIZE", "LOCAL_WORLD_SIZE"} <= os.environ.keys():
        return int(os.environ["GROUP_WORLD_SIZE"]), int(os.environ["LOCAL_WORLD_SIZE"])
    if SLURMEnvironment.detect():
        nodes = int(os.environ.get("SLURM_NNODES", 1))
        return nodes, math.ceil(int(os.environ["SLURM_NTASKS"]) / nodes)
    return None


def _can_run_on(gpus: int, args: argparse.Namespace) -> bool:
    """Whether the other options allow a run with only one rank for each of this node's GPUs."""
    return (
        args.accelerator in ("cuda", "gpu")  # otherwise the number of replicas does not depend on the hardware
        and args.num_nodes == 1  # without a launcher, all nodes must start the same number of ranks
        and int(os.environ.get("WORLD_SIZE", gpus)) == gpus
        and (args.min_replicas is None or args.min_replicas < gpus)
        and (args.batch_size is None or args.batch_size % gpus == 0)
    )
