"""The file of the benchmark's rows, and the machine that they name."""

import platform
from pathlib import Path

import torch

from benchmarks.shared.rows import read
from benchmarks.shared.tables import markdown

SPEED = "gpu_speed.csv"


def machine(device: torch.device) -> dict[str, str]:
    """Return a description of the machine."""
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else f"CPU ({platform.machine()})"
    return {"device": name, "torch": torch.__version__}


def print_tables(results: Path) -> None:
    """Print all of ``results`` as Markdown."""
    if rows := read(results / SPEED):
        print("\n".join(markdown(list(rows[0]), [list(row.values()) for row in rows], words=(0, 1, 2, 3))))
