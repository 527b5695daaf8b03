"""The example loops without a Trainer: each one learns, and resumes from its checkpoint."""

import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from helpers.environments import ENVIRONMENT
from helpers.forked_ranks import run_program
from helpers.ports import free_port
from helpers.waiting import LIMIT

# As a user starts them, the two runs of the Fabric loop take 80 s on two idle cores, which four tests share.
pytestmark = [pytest.mark.forks, pytest.mark.launches]

EXAMPLES = Path(__file__).parents[2] / "examples"
RUN = pytest.mark.parametrize("as_a_user", [False, pytest.param(True, marks=pytest.mark.soak)])


def run(folder: Path, command: list[str], arguments: list[Any]) -> list[str]:
    done = subprocess.run(
        [sys.executable, *command, *map(str, arguments)],
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=2 * LIMIT,
        cwd=folder,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout.splitlines()


def check_learning_and_resuming(run: Callable[[list[Any]], list[str]], folder: Path) -> None:
    started = run(["--epochs", 2, "--folder", folder])
    resumed = run(["--epochs", 4, "--folder", folder, "--resume"])
    assert [line.split(":")[0] for line in started] == ["epoch 1", "epoch 2", "consensus model"]
    assert [line.split(":")[0] for line in resumed] == ["epoch 3", "epoch 4", "consensus model"]
    assert float(resumed[-1].split()[-1]) > 0.9


@pytest.mark.long
@RUN
def test_the_plain_loop_learns_and_resumes(tmp_path: Path, as_a_user: bool) -> None:
    program = EXAMPLES / "plain_loop.py"
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}", str(program)]
    forked = partial(run_program, tmp_path, program, world_size=2)
    check_learning_and_resuming(partial(run, tmp_path, torchrun) if as_a_user else forked, tmp_path)


@pytest.mark.long
@RUN
def test_the_fabric_loop_learns_and_resumes(tmp_path: Path, as_a_user: bool) -> None:
    """Fabric's launcher needs ten seconds to end."""
    program = EXAMPLES / "fabric_loop.py"
    launched = partial(run, tmp_path, [str(program), "--devices=2"])
    forked = partial(run_program, tmp_path, program, world_size=2)
    check_learning_and_resuming(
        launched if as_a_user else lambda arguments: forked(["--devices=2", *arguments]), tmp_path
    )
