"""The choice between the GPUs and the CPU, shared by all examples."""

from __future__ import annotations

import argparse
import os
import sys

import torch


def add_accelerator_option(parser: argparse.ArgumentParser | argparse._ArgumentGroup) -> None:
    parser.add_argument(
        "--accelerator", default="auto", help="cpu, cuda, or auto: cuda if there are enough GPUs, and else cpu"
    )


def choose_accelerator(given: str, gpus: int) -> str:
    """Return ``given`` unless it is "auto". Then return "cuda" if this node has ``gpus`` GPUs, or say why not.

    This does not initialize CUDA, so ranks can still be forked.
    """
    if given != "auto":
        return given
    if (found := torch.cuda.device_count()) >= gpus:
        return "cuda"
    if found:
        why = f"{gpus} ranks need a GPU each, and this node has {found}. Start {found} to use them"
    elif torch.backends.mps.is_available():
        why = "replicas do not run on MPS"
    else:
        why = "this node has no CUDA GPU"
    if os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0")) == "0":  # once on each node
        print(f"Training on the CPU: {why}.", file=sys.stderr, flush=True)
    return "cpu"


def choose_device(given: str, local_rank: int, ranks: int) -> torch.device:
    """Return the device of one of this node's ``ranks`` in a plain loop, and make it the current one."""
    if (accelerator := choose_accelerator(given, ranks)) != "cuda":
        return torch.device(accelerator)
    torch.cuda.set_device(local_rank)
    return torch.device("cuda", local_rank)
