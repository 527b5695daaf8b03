"""Keeps signals to a rank's process group from its DataLoader workers, whose batches it needs until the common step."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from torch.utils.data import DataLoader

from lightning_gossip.host import systems
from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals.names import _auto_add_worker_init_fn


def shelter_workers(loader: object, rank: int, closing: ExitStack) -> None:
    """Give each worker that ``loader`` starts before ``closing`` is closed a process group of its own."""
    if not isinstance(loader, DataLoader) or not loader.num_workers or systems.WINDOWS:
        return
    _auto_add_worker_init_fn(loader, rank)  # Lightning would do so next, but only for a loader without a function
    own = loader.worker_init_fn
    if not (isinstance(own, partial) and own.func is _begin_worker):
        closing.enter_context(changed(loader, worker_init_fn=partial(_begin_worker, own)))


def _begin_worker(own: Callable[[int], None] | None, worker: int) -> None:
    # A worker cannot ignore SIGTERM instead, because torch ends it with that signal.
    os.setpgid(0, 0)
    threading.Thread(target=_end_with_rank, name="end-with-rank", daemon=True).start()
    if own is not None:
        own(worker)


def _end_with_rank() -> None:
    """Stand in for SIGKILL to the rank's process group, which no longer reaches this worker."""
    rank = multiprocessing.parent_process()
    if rank is not None:
        rank.join()
        os.killpg(os.getpid(), signal.SIGKILL)
