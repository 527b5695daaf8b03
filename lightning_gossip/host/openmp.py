"""Forks of a process that has computed on several threads.

A fork copies only the calling thread. GNU OpenMP does not notice that: at its first parallel operation, the child waits
forever for the other threads of its parent.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

_PAUSE_SOFT = 1
"""``omp_pause_soft`` of OpenMP 5, which keeps settings such as the number of threads."""


def prepare_fork(target: Callable[..., Any]) -> Callable[..., Any]:
    """End the OpenMP threads of the calling thread, and return the function that the child runs for ``target``.

    Call it right before the fork. Parent and child each start new threads when they need them. If torch's OpenMP cannot
    end its threads, the child computes on one thread, as a DataLoader's worker does.
    """
    if not torch.backends.openmp.is_available():
        return target
    pause = _find_pause()
    if pause is None:
        return partial(_on_one_thread, target)
    pause(_PAUSE_SOFT)
    return target


def _find_pause() -> Callable[[int], int] | None:
    # the search includes the library's dependencies, and so finds torch's OpenMP among the copies of other packages
    return getattr(ctypes.CDLL(torch._C.__file__), "omp_pause_resource_all", None)


def _on_one_thread(target: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    os.environ["OMP_NUM_THREADS"] = "1"  # else Lightning sets its own number
    torch.set_num_threads(1)
    return target(*args, **kwargs)
