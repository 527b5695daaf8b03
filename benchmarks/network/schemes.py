"""The compared schemes, by name."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from common.command_line import Nobody
from lightning.pytorch.strategies import DDPStrategy

from benchmarks.shared.ddp_hooks import HookedDDP, bfloat16, post_local_sgd, power_sgd
from benchmarks.shared.trainer import plain_diloco
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy

TIMEOUT = timedelta(minutes=2)

GOSSIP: dict[str, dict[str, Any]] = {
    "period 1": {"period": 1},
    "period 1, bfloat16": {"period": 1, "wire_dtype": torch.bfloat16},
    "period 8": {"period": 8},
    "period 8, delay 7": {"period": 8, "delay": 7},
    "period 8, delay 7, bfloat16": {"period": 8, "delay": 7, "wire_dtype": torch.bfloat16},
    "period 32": {"period": 32},
    "period 32, delay 31": {"period": 32, "delay": 31},
}
"""Arguments of elastic gossip, ``matching``, by name."""
ASYNCHRONOUS: dict[str, dict[str, Any]] = {
    "asynchronous, period 1": {"period": 1, "asynchronous": True, "load_balancing": False, "epoch_ends": "first"},
    "asynchronous, period 8": {"period": 8, "asynchronous": True, "load_balancing": False, "epoch_ends": "first"},
}
"""Arguments of asynchronous elastic gossip, by name; ranks keep their own pace until the first has finished."""
DOWNPOUR: dict[str, Any] = {"n_push": 8, "n_pull": 8, "load_balancing": False}
OUTER: dict[str, dict[str, Any]] = {
    "LocalSGD, period 32": {"period": 32, "outer_lr": 1.0, "outer_momentum": 0.0},
    "DiLoCo, period 15, 4 bits": {"period": 15, "wire_dtype": "int4", "outer_warmup": 300},
    "DiLoCo, period 32": {"period": 32},
    "DiLoCo, period 32, delay 31": {"period": 32, "delay": 31},
    "DiLoCo, period 32, fragments 4": {"period": 32, "fragments": 4},
    "DiLoCo, period 32, fragments 4, delay 15": {"period": 32, "fragments": 4, "delay": 15},
    "elastic, outer step, period 32": {"period": 32, "outer_lr": 0.7, "outer_momentum": 0.9},
    "elastic, outer step, period 32, delay 31": {"period": 32, "delay": 31, "outer_lr": 0.7, "outer_momentum": 0.9},
}
"""Arguments of DiLoCo (LocalSGD is a special case) and of elastic gossip, by name."""
HOOKED: dict[str, Callable[[], HookedDDP]] = {
    "ddp, PowerSGD rank 1": lambda: power_sgd(1, 2, TIMEOUT),
    "ddp, PowerSGD rank 4": lambda: power_sgd(4, 2, TIMEOUT),
    "ddp, bfloat16": lambda: bfloat16(TIMEOUT),
    "post-local SGD, period 32": lambda: post_local_sgd(32, 0, TIMEOUT),
}
"""Lightning's DDP with one of torch's communication hooks, by name."""
TORCHFT: dict[str, dict[str, int]] = {
    "torchft LocalSGD, period 32": {"period": 32},
    "torchft DiLoCo, period 32": {"period": 32, "fragments": 1},
    "torchft DiLoCo, period 32, delay 31": {"period": 32, "fragments": 1, "delay": 31},
    "torchft DiLoCo, period 32, fragments 4, delay 7": {"period": 32, "fragments": 4, "delay": 7},
}
"""Arguments of :class:`~benchmarks.network.torchft_loop.TorchftSetup`, by name."""
OUTER_SETUPS = (
    *("none", "none again", "ddp", *HOOKED),
    *OUTER,
    *("plain none", *TORCHFT),
)
SETUPS = ("none", "none again", "ddp", *GOSSIP, "downpour")
STALLING = (
    *("none", "none again", "ddp"),
    *(name for name in GOSSIP if "bfloat16" not in name),
    *ASYNCHRONOUS,
    "downpour",
)
DTYPES: dict[str, dict[str, Any]] = {
    name: GOSSIP["period 1"] | {"wire_dtype": dtype}
    for name, dtype in {"float32": None, "bfloat16": "bfloat16", "8 bits": "int8", "4 bits": "int4"}.items()
}
"""Arguments of elastic gossip in every step, by the data type of its transfers."""
DTYPE_SETUPS = ("none", "none again", *DTYPES)
NODE_SETUPS: dict[str, Callable[[], Any]] = {
    "none": lambda: _of_nodes(peers=Nobody()),
    "none again": lambda: _of_nodes(peers=Nobody()),
    "ddp": lambda: make_strategy("ddp"),
    "post-local SGD, period 32": lambda: post_local_sgd(32, 0, TIMEOUT, subgroup_size=2),
    "DiLoCo, period 32": lambda: plain_diloco(32, replica_size="node", evaluate="replica", timeout=TIMEOUT),
    "DiLoCo, period 32, delay 31": lambda: plain_diloco(
        32, delay=31, replica_size="node", evaluate="replica", timeout=TIMEOUT
    ),
    "elastic, period 32, delay 31": lambda: _of_nodes(period=32, delay=31),
    "elastic, period 32, delay 31, a replica for each rank": lambda: make_strategy("period 32, delay 31"),
}
"""Strategies for two nodes with two ranks each, by name; gradients are averaged within a node, unless noted."""


def _of_nodes(**arguments: Any) -> ElasticGossipStrategy:
    return ElasticGossipStrategy(
        **arguments, replica_size="node", evaluate="replica", timeout=TIMEOUT, shared_memory=False
    )


FILES = {
    "rates": "network.csv",
    "outer": "network_outer.csv",
    "stalls": "network_stalls.csv",
    "straggler": "network_straggler.csv",
    "machines": "network_machines.csv",
    "dtypes": "network_dtypes.csv",
}
"""Names of the result files, by kind of measurement."""
ACCURACY_FILE = "network_accuracy.csv"
ACCURACY = 0.97
"""Required accuracy on MNIST's validation set."""


def make_strategy(name: str, seed: int = 0, evaluate: str = "replica", shared_memory: bool = False) -> Any:
    """Return the strategy of one of :data:`SETUPS`, or of those of :data:`OUTER_SETUPS` that run under Lightning.

    Args:
        name: the name of the set-up.
        seed: the random seed of the schedule.
        evaluate, shared_memory: of gossip; by default, ranks in namespaces of one host do not use shared memory.
    """
    if name == "ddp":
        return DDPStrategy(process_group_backend="gloo", timeout=TIMEOUT)
    if name == "downpour":
        return DownpourStrategy(**DOWNPOUR, epoch_ends="first", evaluate="replica", timeout=TIMEOUT)
    if name in HOOKED:
        return HOOKED[name]()
    if name in OUTER and not name.startswith("elastic"):
        return plain_diloco(**OUTER[name], evaluate="replica", timeout=TIMEOUT)
    arguments = (
        {"peers": Nobody()} if name in ("none", "none again") else (GOSSIP | ASYNCHRONOUS | OUTER | DTYPES)[name]
    )
    common: dict[str, Any] = {"seed": seed, "evaluate": evaluate, "timeout": TIMEOUT, "shared_memory": shared_memory}
    return ElasticGossipStrategy(**arguments, **common)
