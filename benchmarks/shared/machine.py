"""Description of the machine that runs a benchmark."""

from __future__ import annotations

import os
from pathlib import Path

import torch

from lightning_gossip import __version__


def cores() -> int:
    """Return the number of processors."""
    return os.cpu_count() or 1


def cpu() -> str:
    """Return the processor's name."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "unknown CPU")


def columns() -> dict[str, str]:
    """Return the columns that say with which versions and on which processor a row was measured."""
    return {"version": __version__, "torch": torch.__version__, "cpu": cpu()}


def in_words() -> str:
    """Return a text with the number of processors, the memory and torch's version."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{cores()} cores ({cpu()}), {memory:.0f} GiB of memory; torch {torch.__version__}, 1 thread a rank"
