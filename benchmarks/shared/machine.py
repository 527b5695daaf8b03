"""Description of the machine and the code that run a benchmark."""

import json
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch

from benchmarks import ROOT
from lightning_gossip import __version__

COLUMNS = ("version", "torch", "cpu", "commit")
_CODE = ("lightning_gossip/*.py", "examples/*.py", "benchmarks/*.py")


def commit_of(root: Path) -> str:
    """Return a clone's commit, with ``-dirty`` if its code has changed since; ``unknown`` without git or a clone."""
    if not (root / ".git").exists() or shutil.which("git") is None:
        return "unknown"
    head, changes = (
        subprocess.run(["git", "--no-optional-locks", *command], cwd=root, capture_output=True, text=True, timeout=60)
        for command in (("rev-parse", "--short=8", "HEAD"), ("status", "--porcelain", "--", *_CODE))
    )
    if head.returncode or changes.returncode:
        return "unknown"
    return head.stdout.strip() + ("-dirty" if changes.stdout else "")


COMMIT = commit_of(ROOT)
"""Read on import, like the code itself, because the clone may change during a run of hours."""


def cores() -> int:
    """Return the number of processors."""
    return os.cpu_count() or 1


@contextmanager
def one_thread() -> Iterator[None]:
    """Let torch compute on one thread, and without denormal numbers, which are slow on a CPU."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)  # it also affects Python's floats in a caller that uses runpy


def cpu() -> str:
    """Return the processor's name."""
    lines = file.read_text().splitlines() if (file := Path("/proc/cpuinfo")).exists() else []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.machine())


def names_of_gpus() -> list[str]:
    """Ask a new process, because this one must not use CUDA before it forks."""
    code = "import json, torch.cuda as c; print(json.dumps([c.get_device_name(i) for i in range(c.device_count())]))"
    found = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, timeout=600, check=True)
    return json.loads(found.stdout)


def columns() -> dict[str, str]:
    """Return the columns that say with which code and on which processor a row was measured."""
    return dict(zip(COLUMNS, (__version__, torch.__version__, cpu(), COMMIT), strict=True))
