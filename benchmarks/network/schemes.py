"""The compared schemes, by name."""

from datetime import timedelta
from typing import Any

import torch
from common.command_line import Nobody
from lightning.pytorch.strategies import DDPStrategy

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
"""Arguments of elastic gossip with its default topology, by name."""
ASYNCHRONOUS: dict[str, dict[str, Any]] = {
    "asynchronous, period 1": {"period": 1, "asynchronous": True, "load_balancing": False, "epoch_ends": "first"},
    "asynchronous, period 8": {"period": 8, "asynchronous": True, "load_balancing": False, "epoch_ends": "first"},
}
"""Arguments of asynchronous elastic gossip, by name; ranks keep their own pace until the first has finished."""
DOWNPOUR: dict[str, Any] = {"n_push": 8, "n_pull": 8, "reduction": "sum", "load_balancing": False}
SETUPS = ("none", "none again", "ddp", *GOSSIP, "downpour")
STALLING = (
    *("none", "none again", "ddp"),
    *(name for name in GOSSIP if "bfloat16" not in name),
    *ASYNCHRONOUS,
    "downpour",
)
FILES = {
    "rates": "network.csv",
    "stalls": "network_stalls.csv",
    "straggler": "network_straggler.csv",
}
"""Names of the result files, by kind of measurement."""


def make_strategy(name: str, seed: int = 0) -> Any:
    """Return the strategy of one of :data:`SETUPS` or :data:`STALLING`; ``seed`` is that of the topology."""
    if name == "ddp":
        return DDPStrategy(process_group_backend="gloo", timeout=TIMEOUT)
    if name == "downpour":
        return DownpourStrategy(**DOWNPOUR, epoch_ends="first", evaluate="replica", timeout=TIMEOUT)
    arguments = {"peers": Nobody()} if name in ("none", "none again") else (GOSSIP | ASYNCHRONOUS)[name]
    return ElasticGossipStrategy(
        **arguments, overlap=True, seed=seed, evaluate="replica", timeout=TIMEOUT, shared_memory=False
    )
