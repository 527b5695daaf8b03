"""The choice between the GPUs and the CPU, shared by all examples."""

import argparse
import os
import sys

import torch


def add_accelerator_option(parser: argparse.ArgumentParser | argparse._ArgumentGroup) -> None:
    parser.add_argument(
        "--accelerator",
        default="auto",
        help="cpu, cuda, or auto: cuda if each rank has a GPU, else cpu. The ranks of mnist.py, cifar10.py, gpt.py and"
        " slow_links.py share GPUs, so one is enough for them",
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
    say_once_per_node(f"Training on the CPU: {why}.")
    return "cpu"


def gpus_to_share(args: argparse.Namespace, by_default: bool) -> int:
    """Return the number of this node's GPUs if its ranks share them, and otherwise 0.

    Ranks share if there are more of them than GPUs: with ``--accelerator cuda``, and ``by_default`` also with "auto".

    Raises:
        ValueError: if they would share, and some rank of the run may use NCCL.
    """
    found = torch.cuda.device_count()
    wants_gpus = args.accelerator in ("cuda", "gpu") or (by_default and args.accelerator == "auto")
    ranks = min(args.devices, int(os.environ.get("LOCAL_WORLD_SIZE", args.devices)))  # a launcher may start fewer
    if not (wants_gpus and 0 < found < ranks):
        return 0
    # without the flag, a node that has enough GPUs would select NCCL
    if args.process_group_backend == "nccl" or (args.process_group_backend is None and args.num_nodes > 1):
        raise ValueError(
            f"{ranks} ranks would share {found} GPU(s), which NCCL does not allow. Give"
            f" --process-group-backend gloo on all nodes, or --devices {found}"
        )
    return found


def say_once_per_node(message: str) -> None:
    if os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0")) == "0":
        print(message, file=sys.stderr, flush=True)


def choose_device(given: str, local_rank: int, ranks: int) -> torch.device:
    """Return the device of one of this node's ``ranks`` in a plain loop, and make it the current one."""
    if (accelerator := choose_accelerator(given, ranks)) != "cuda":
        return torch.device(accelerator)
    torch.cuda.set_device(local_rank)
    return torch.device("cuda", local_rank)
