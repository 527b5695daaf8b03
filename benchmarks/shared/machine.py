"""Description of the machine that runs a benchmark."""

from __future__ import annotations

import os
import platform
from pathlib import Path

import torch

from lightning_gossip import __version__

COLUMNS = ("version", "torch", "cpu")


def cores() -> int:
    """Return the number of processors."""
    return os.cpu_count() or 1


def cpu() -> str:
    """Return the processor's name."""
    lines = file.read_text().splitlines() if (file := Path("/proc/cpuinfo")).exists() else []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.machine())


def columns() -> dict[str, str]:
    """Return the columns that say with which versions and on which processor a row was measured."""
    return dict(zip(COLUMNS, (__version__, torch.__version__, cpu()), strict=True))


def in_words() -> str:
    """Return a text with the number of processors, the memory and torch's version."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{cores()} cores ({cpu()}), {memory:.0f} GiB of memory; torch {torch.__version__}, 1 thread a rank"
