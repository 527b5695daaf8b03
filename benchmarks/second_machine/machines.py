"""A whole ``fit`` on machines that are network namespaces, each with one rank, its own folder and a given step time."""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import psutil
import torch

from benchmarks.shared.namespaces import ENVIRONMENT, INTERFACE, Network
from benchmarks.shared.ranks import environment, watch
from lightning_gossip import LocalSGDStrategy

Fit = Callable[[dict[str, Any], float], dict[str, Any]]
"""Trains one rank, given arguments of the Trainer and the rank's seconds a step; returns values for a row."""


class Paced(pl.LightningModule):
    """Makes each step last for ``seconds``, by sleeping after the computation, as if a GPU were still computing."""

    seconds = 0.0

    def optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        end = time.monotonic() + self.seconds
        super().optimizer_step(*args, **kwargs)
        time.sleep(max(0.0, end - time.monotonic()))


def bytes_sent() -> int:
    """Return the bytes that have left this machine."""
    return getattr(psutil.net_io_counters(pernic=True).get(INTERFACE), "bytes_sent", 0)


def timed_fit(trainer: pl.Trainer, *arguments: Any) -> float:
    """Return the seconds of ``trainer.fit``, in which the ranks also connect."""
    start = time.monotonic()
    trainer.fit(*arguments)
    return time.monotonic() - start


def on_machines(fit: Fit, steps: Sequence[float], mbit: float, falls_after: float | None = None) -> dict[str, Any]:
    """Return the values of the first machine, with the ``seconds`` of the one that took longest.

    Args:
        fit: runs on every machine.
        steps: seconds of a step on each machine.
        mbit: rate of each machine's link, each way.
        falls_after: seconds after which the links have a quarter of their rate.

    Raises:
        RuntimeError: if a rank failed.
        NetworkUnavailable: if namespaces cannot be created.
    """
    fork = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as name, Network(max(2, len(steps))) as network:
        network.set_rate(mbit)
        folders = [Path(name) / str(rank) for rank in range(len(steps))]
        ranks = [fork.Process(target=_rank, args=(fit, network, steps, folder)) for folder in folders]
        for process in ranks:
            process.start()
        fall = threading.Timer(falls_after or 0, network.set_rate, [mbit / 4 if falls_after else mbit])
        fall.start()
        try:
            watch(lambda: [process.exitcode for process in ranks], 3600)
        finally:
            fall.cancel()
            fall.join()
        results = [json.loads((folder / "result.json").read_text()) for folder in folders]
    return results[0] | {"seconds": max(result["seconds"] for result in results)}


def _rank(fit: Fit, network: Network, steps: Sequence[float], folder: Path) -> None:
    rank, machines = int(folder.name), len(steps)
    network.enter(rank)
    folder.mkdir()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    options = {"accelerator": "cpu", "devices": 1, "num_nodes": machines, "default_root_dir": folder}
    options |= {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    if machines > 1:
        os.environ |= ENVIRONMENT | environment(rank, machines, 1, network.address(0), 29500)
        os.environ["TORCHELASTIC_RUN_ID"] = "second-machine"
        options["strategy"] = LocalSGDStrategy(period="auto", wire_dtype="int4")
    (folder / "result.json").write_text(json.dumps(fit(options, steps[rank])))
