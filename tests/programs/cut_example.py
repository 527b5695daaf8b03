"""Runs SCRIPT ARGUMENTS unchanged. Rank 1 asks the test for a network fault before it starts, and after early steps."""

import os
import runpy
import sys
import time
from itertools import count
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

points = count()


def fault(*_):
    if os.environ["RANK"] == "1" and (point := next(points)) < 24:
        (request := Path(f"fault_{point}")).touch()
        while request.exists():
            time.sleep(0.005)
    elif os.environ["RANK"] == "1":
        Path("faults_are_over").touch()


def after_step(*_):
    fault()
    if not Path("faults_are_over").exists():  # or rank 0 would take all batches during the first outage
        time.sleep(1)


fault()
register_optimizer_step_post_hook(after_step)
del sys.argv[0]
sys.path.insert(0, str(Path(sys.argv[0]).parent))
runpy.run_path(sys.argv[0], run_name="__main__")
