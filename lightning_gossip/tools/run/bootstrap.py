"""The entry point of a rank. It does not import torch, because a script may set environment variables first."""

import os
import signal
import sys
from functools import wraps
from types import ModuleType
from typing import Any

from lightning_gossip.host import forwarding
from lightning_gossip.host.import_hook import AfterImport
from lightning_gossip.tools.run.messages import tell
from lightning_gossip.tools.run.output import tolerate_closed_output

_SINGLE_DEVICE = [f"{package}.strategies.single_device" for package in ("lightning.pytorch", "pytorch_lightning")]


def main() -> None:
    """Prepare this process, and run the training script that its arguments name."""
    tolerate_closed_output()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell script's background jobs inherit SIG_IGN
    if int(os.environ["WORLD_SIZE"]) > 1:
        sys.meta_path.insert(0, AfterImport(_SINGLE_DEVICE, _warn_of_single_device))
    forwarding.run_script()


def _warn_of_single_device(module: ModuleType) -> None:
    """Warn when a Trainer starts to train without the other ranks, which is Lightning's default for one device."""
    on_train_start = module.SingleDeviceStrategy.on_train_start

    @wraps(on_train_start)
    def warn_once(strategy: Any) -> None:
        module.SingleDeviceStrategy.on_train_start = on_train_start
        tell(
            "warning: this Trainer has no distributed strategy, so each rank trains its own model and exchanges"
            " nothing. Pass one, for example `Trainer(strategy=LocalSGDStrategy())`"
        )
        on_train_start(strategy)

    module.SingleDeviceStrategy.on_train_start = warn_once
