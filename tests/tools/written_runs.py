"""Run folders with known curves, for the report to read."""

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from torch.utils.tensorboard import SummaryWriter

START = 1.7e9  # start time of every run here, in seconds since the epoch


Points = Mapping[str, list[tuple[int, float]]]
"""For each tag the steps and values; step s is logged s seconds after the start."""


def write_rank(folder: Path, points: Points, late: float = 0.0) -> Path:
    writer = SummaryWriter(str(folder))
    for tag, values in points.items():
        for step, value in values:
            writer.add_scalar(tag, value, step, walltime=START + late + step)
    writer.close()
    return folder


def stamp(seconds: float) -> str:
    return datetime.fromtimestamp(START + seconds, UTC).isoformat()


def write_run(folder: Path, ranks: list[Points], **metadata: Any) -> Path:
    for rank, points in enumerate(ranks):
        write_rank(folder / f"rank_{rank}", points)
    (folder / "metadata.json").write_text(json.dumps({"start_time": stamp(0), **metadata}))
    return folder


GOSSIP: Points = {
    "val_acc": [(10, 0.5), (20, 0.75)],
    "val_loss": [(10, 1.5), (20, 0.5)],
    "consensus/val_acc": [(10, 0.6), (20, 0.8)],
    "gossip/consensus_distance": [(10, 0.0), (20, 0.01)],
    "gossip/partner_distance": [(10, 0.02), (20, 0.015)],
    "gossip/bytes_sent": [(10, 4e6), (20, 8e6)],
    "gossip/wait_seconds": [(10, 0.001), (20, 0.003)],
    "test_acc": [(21, 0.7)],
    "consensus/test_acc": [(21, 0.8)],
}


DOWNPOUR: Points = {
    "valid/accuracy": [(10, 40.0), (20, 60.0)],
    "downpour/bytes_sent": [(10, 1e6), (20, 2e6)],
    "downpour/bytes_received": [(10, 3e6), (20, 6e6)],
    "downpour/wait_seconds": [(20, 0.5)],
    "downpour/staleness": [(10, 2.0), (20, 4.0)],
}
