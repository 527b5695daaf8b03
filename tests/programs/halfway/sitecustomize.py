"""Observe an unchanged script: count its optimizer steps, and pause after step `PAUSE_AT` until `go` exists."""

import json
import os
import sys
import time
from itertools import count
from pathlib import Path

import lightning_gossip
from lightning_gossip.host.import_hook import AfterImport

steps = count(1)


def after_step(*_):
    step = next(steps)
    seen = {"steps": step, "python": sys.version_info[:2], "package": lightning_gossip.__file__}
    Path("seen.tmp").write_text(json.dumps(seen))
    Path("seen.tmp").rename("seen.json")
    if str(step) == os.environ.get("PAUSE_AT"):
        Path("paused").touch()
        deadline = time.monotonic() + 600
        while not Path("go").exists() and time.monotonic() < deadline:
            time.sleep(0.05)


sys.meta_path.insert(
    0, AfterImport(["torch.optim.optimizer"], lambda module: module.register_optimizer_step_post_hook(after_step))
)
