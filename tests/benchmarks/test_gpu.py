"""The GPU benchmarks: their rehearsals on the CPU, and their message without a GPU."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from helpers.environments import LEAN
from helpers.waiting import LIMIT

from benchmarks import ROOT
from benchmarks.gpu.speed import LINES
from benchmarks.shared.rows import read

pytestmark = pytest.mark.processes


def run(*arguments: str, module: str = "benchmarks.gpu") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", module, *arguments]
    return subprocess.run(command, cwd=ROOT, env=LEAN, capture_output=True, text=True, timeout=LIMIT, check=False)


@pytest.mark.soak
def test_the_rehearsal_measures_every_setup(tmp_path: Path) -> None:
    ended = run("--rehearse", "--rounds", "1", "--results-dir", str(tmp_path))
    assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-3000:]
    assert {row["setup"] for row in read(tmp_path / "gpu_speed.csv")} == LINES.keys()


@pytest.mark.long
@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
@pytest.mark.parametrize("module", ["benchmarks.gpu", "benchmarks.gpu.loss"])
def test_without_a_gpu_the_benchmark_exits_with_an_error(tmp_path: Path, module: str) -> None:
    ended = run("--results-dir", str(tmp_path), module=module)
    assert ended.returncode == 2
    assert "no GPU" in ended.stderr
    assert not list(tmp_path.iterdir())
