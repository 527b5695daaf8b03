"""The Trainer of all benchmarks."""

import logging
import os
import warnings
from functools import partial
from typing import Any

import lightning.pytorch as pl

from lightning_gossip import DiLoCoStrategy

plain_diloco = partial(DiLoCoStrategy, outer_lr=0.7, outer_momentum=0.9, wire_dtype=None, outer_warmup=0)
"""DiLoCo as in its paper: the outer momentum is 0.9, transfers are not rounded, and there is no warm-up."""

_QUIET: dict[str, Any] = {
    "accelerator": "cpu",
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "use_distributed_sampler": False,
    "num_sanity_val_steps": 0,
}


def make_trainer(**options: Any) -> pl.Trainer:
    """Return a quiet Trainer on the CPU with these ``options`` of Lightning's.

    It logs nothing, saves nothing and does not replace samplers.
    """
    return pl.Trainer(**(_QUIET | options))


def quieten() -> None:
    """Disable Lightning's messages, which would be repeated for some hundred runs."""
    logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)
    logging.getLogger("lightning.fabric").setLevel(logging.WARNING)
    for message in (".*does not have many workers.*", ".*not on a GPU.*", ".*LeafSpec.*"):
        warnings.filterwarnings("ignore", message=message)
    os.environ.setdefault("LOGURU_LEVEL", "ERROR")
