"""Access to the place where Lightning begins to load a checkpoint. Written for, and tested with, lightning 2.6.6."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_gossip.integration.names import _PATH, pl
from lightning_gossip.integration.patches import patch


def choose_path(trainer: pl.Trainer, choose: Callable[[_PATH | None], _PATH | None]) -> None:
    """Let this call of the Trainer load the checkpoints that ``choose`` returns for those that Lightning found.

    Lightning looks for ``ckpt_path="last"`` on each rank's own disk, before the ranks are connected.
    """
    connector = trainer._checkpoint_connector
    start = connector.resume_start

    def resume_start(checkpoint_path: _PATH | None = None, *args: Any, **kwargs: Any) -> None:
        start(choose(checkpoint_path), *args, **kwargs)

    patch(connector, "resume_start", resume_start)
