"""The plugin of `make test-gpu`: prints the results as a table that can be pasted into an issue."""

import os
import platform
from collections import Counter, defaultdict
from importlib.metadata import version

import pytest
import torch

DEVICES = ("cuda", "stand-in")


def pytest_configure():
    if (chosen := os.environ.get("TEST_DEVICE")) not in DEVICES:
        raise pytest.UsageError(f"`TEST_DEVICE` must be one of {DEVICES}, got {chosen!r}.")
    if chosen == "cuda" and not torch.cuda.device_count():
        raise pytest.UsageError("torch finds no GPU. `make test-gpu TEST_DEVICE=stand-in` runs the tests without one.")


def machine():
    devices = "the mock GPU, no GPU"
    if os.environ["TEST_DEVICE"] == "cuda":
        names = Counter(map(torch.cuda.get_device_name, range(torch.cuda.device_count())))
        nccl = ".".join(map(str, torch.cuda.nccl.version()))
        devices = ", ".join(
            [*(f"{n} × {name}" for name, n in names.items()), f"CUDA {torch.version.cuda}, NCCL {nccl}"]
        )
    versions = ", ".join(f"{name} {version(name)}" for name in ("torch", "lightning", "lightning-gossip"))
    return f"{devices}; {versions}, Python {platform.python_version()}"


def table(stats):
    """Return a row for each test, with the numbers of its cases, the names of failed ones, and why any were skipped."""
    numbers, notes = defaultdict(Counter), defaultdict(dict)
    for outcome in ("passed", "failed", "error", "skipped"):
        for report in stats.get(outcome, ()):
            if outcome == "skipped" and report.when == "collect":  # a file that needs another library
                continue
            test, _, case = report.nodeid.rpartition("::")[2].removesuffix("]").partition("[")
            numbers[test]["failed" if outcome == "error" else outcome] += 1
            if outcome != "passed":
                skipped = outcome == "skipped"
                notes[test][report.longrepr[2].removeprefix("Skipped: ") if skipped else f"**{case or outcome}**"] = (
                    None
                )
    lines = ["| test | passed | failed | skipped | |", "| --- | ---: | ---: | ---: | --- |"]
    for test, counted in sorted(numbers.items()):
        cells = [str(counted[outcome] or "") for outcome in ("passed", "failed", "skipped")]
        lines.append(
            f"| {' | '.join([test.removeprefix('test_').replace('_', ' '), *cells, '; '.join(notes[test])])} |"
        )
    return lines


def pytest_unconfigure(config):
    """Print last, below pytest's own summary."""
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and not hasattr(config, "workerinput") and len(lines := table(reporter.stats)) > 2:
        print("", machine(), "", *lines, sep="\n")
