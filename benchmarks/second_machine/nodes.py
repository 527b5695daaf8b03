"""A whole ``fit`` on nodes that are network namespaces, each with one rank, its own folder and a given step time."""

import logging
import os
import tempfile
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import psutil
import torch

from benchmarks.shared.namespaces import INTERFACE, Network
from benchmarks.shared.ranks import run_ranks
from lightning_gossip import LocalSGDStrategy

Fit = Callable[[dict[str, Any], float], dict[str, Any]]
"""Trains one rank, given arguments of the Trainer and the rank's seconds a step; returns values for a row."""


@dataclass(frozen=True)
class Link:
    """The link of each node.

    Attributes:
        mbit: its rate, each way.
        round_trip_ms: added between the second node and the others.
        burst: bytes that pass at once after a pause; None for the usual bucket.
    """

    mbit: float = 0
    round_trip_ms: float = 0
    burst: int | None = None


class Paced(pl.LightningModule):
    """Makes each step last for ``seconds``, by sleeping after the computation, as if a GPU were still computing."""

    seconds = 0.0

    def optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        end = time.monotonic() + self.seconds
        super().optimizer_step(*args, **kwargs)
        time.sleep(max(0.0, end - time.monotonic()))


def bytes_sent() -> int:
    """Return the bytes that have left this node."""
    return getattr(psutil.net_io_counters(pernic=True).get(INTERFACE), "bytes_sent", 0)


def timed_fit(trainer: pl.Trainer, *arguments: Any) -> float:
    """Return the seconds of ``trainer.fit``, in which the ranks also connect."""
    start = time.monotonic()
    trainer.fit(*arguments)
    return time.monotonic() - start


def on_nodes(
    fit: Fit,
    steps: Sequence[float],
    link: Link,
    elastic: bool = False,
    strategy: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return the values of the first node, with the ``seconds`` of the one that took longest, and all ``batches``.

    Args:
        fit: runs on every node.
        steps: seconds of a step on each node.
        link: the bandwidth and round-trip time of each node.
        elastic: whether the strategy has ``min_replicas=1``. A process on the first node then holds the store.
        strategy: arguments of ``LocalSGDStrategy``, beside or in place of ``period="auto", wire_dtype="int4"``.

    Raises:
        RuntimeError: if a rank failed.
        NetworkUnavailable: if namespaces cannot be created.
    """
    arguments = {"period": "auto", "wire_dtype": "int4", "min_replicas": 1 if elastic else None, **(strategy or {})}
    with tempfile.TemporaryDirectory() as name, Network(max(2, len(steps))) as network:
        network.set_rate(link.mbit, link.burst)
        if link.round_trip_ms:
            network.delay(1, link.round_trip_ms / 2)
        job, nodes = partial(_rank, fit, steps, Path(name), arguments), len(steps)
        options = {"nodes": nodes, "network": network, "variables": {"TORCHELASTIC_RUN_ID": "second-machine"}}
        results = run_ranks(nodes, job, 3600, own_store=bool(arguments["min_replicas"]), **options)
    total = {"batches": sum(result["batches"] for result in results)} if "batches" in results[0] else {}
    return results[0] | total | {"seconds": max(result["seconds"] for result in results)}


def _rank(fit: Fit, steps: Sequence[float], root: Path, arguments: Mapping[str, Any]) -> dict[str, Any]:
    rank, machines = int(os.environ["RANK"]), len(steps)
    (folder := root / str(rank)).mkdir()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    options = {"accelerator": "cpu", "devices": 1, "num_nodes": machines, "default_root_dir": folder}
    options |= {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    if machines > 1:
        options["strategy"] = LocalSGDStrategy(adaptive_lr_scale=1, **arguments)  # the benchmarks tune the rate
    else:
        del os.environ["LOCAL_RANK"]  # Hugging Face's Trainer would set up a process group for the single node
    return fit(options, steps[rank])
