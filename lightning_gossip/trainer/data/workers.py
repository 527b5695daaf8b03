"""Keeps signals to a rank's process group from its DataLoader workers, whose batches it needs until the common step."""

import multiprocessing
import os
import signal
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from multiprocessing.context import BaseContext
from typing import Any

from torch.utils.data import DataLoader
from torch.utils.data._utils.worker import ManagerWatchdog

from lightning_gossip.host import fork_server, systems
from lightning_gossip.trainer.internals.names import _auto_add_worker_init_fn


def shelter_workers(loader: object, rank: int, closing: ExitStack) -> None:
    """Give each worker that ``loader`` starts before ``closing`` is closed a process group of its own."""
    if not isinstance(loader, DataLoader) or not loader.num_workers or systems.WINDOWS:
        return
    _auto_add_worker_init_fn(loader, rank)  # Lightning would do so next, but only for a loader without a function
    own = loader.worker_init_fn
    if not (isinstance(own, partial) and own.func is _begin_worker):
        loader.worker_init_fn = partial(_begin_worker, os.getpid(), own)
        closing.callback(_restore, weakref.ref(loader), own)  # a replaced loader must end its persistent workers
    context = loader.multiprocessing_context
    if type(context or multiprocessing.get_context()) is fork_server.ForkServerContext:  # not a script's subclass
        loader.multiprocessing_context = fork_server.Context()
        closing.callback(_restore_context, weakref.ref(loader), context)


def _restore(reference: weakref.ref[DataLoader[Any]], own: Callable[[int], None] | None) -> None:
    if (loader := reference()) is not None:
        loader.worker_init_fn = own


def _restore_context(reference: weakref.ref[DataLoader[Any]], own: BaseContext | None) -> None:
    if (loader := reference()) is not None and isinstance(loader.multiprocessing_context, fork_server.Context):
        loader.multiprocessing_context = own if loader.num_workers else None  # torch refuses one without workers


def _begin_worker(rank_pid: int, own: Callable[[int], None] | None, worker: int) -> None:
    # A worker cannot ignore SIGTERM instead, because torch ends it with that signal.
    if os.getpid() != rank_pid:  # a subclass may use threads
        os.setsid()  # a terminal would suspend a mere background group that uses it, as ffmpeg does
        threading.Thread(target=_end_with_rank, name="end-with-rank", daemon=True).start()
        if os.getppid() != rank_pid:  # torch would end the worker with its parent, a fork server in the rank's group
            ManagerWatchdog.is_alive = lambda self: True  # type: ignore[method-assign]
    if own is not None:
        own(worker)


def _end_with_rank() -> None:
    """Stand in for SIGKILL to the rank's process group, which no longer reaches this worker."""
    rank = multiprocessing.parent_process()
    if rank is not None:
        rank.join()
        os.killpg(os.getpid(), signal.SIGKILL)
