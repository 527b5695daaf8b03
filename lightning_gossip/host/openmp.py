"""Forks of a process that has computed on several threads.

A fork copies only the calling thread. GNU OpenMP does not notice that: at its first parallel operation, the child waits
forever for the other threads of its parent. So does a request to end these threads.
"""

import ctypes
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch

from lightning_gossip.host import systems
from lightning_gossip.host.process_id import is_fork

_PAUSE_SOFT = 1
"""``omp_pause_soft`` of OpenMP 5, which keeps settings such as the number of threads."""

_GNU_OPENMP = re.compile(r"/.*/libgomp(?:-\w+)*\.so[.\d]*$", re.MULTILINE)


def prepare_fork(target: Callable[..., Any]) -> Callable[..., Any]:
    """End torch's OpenMP threads of the calling thread, and return the function that the child runs for ``target``.

    Call it right before the fork. Parent and child each start new threads when they need them. The child computes on
    one thread, as a DataLoader's worker does, if the threads cannot be ended: OpenMP is too old, or this process is a
    fork itself, and so may lack them. Other packages' copies of OpenMP always get one thread.
    """
    pause = None if is_fork() else _find_pause()
    if pause is not None:
        pause(_PAUSE_SOFT)
    keeps_threads = pause is not None or not torch.backends.openmp.is_available()
    return partial(_in_child, keeps_threads, target)


@contextmanager
def one_thread_in_a_fork() -> Iterator[None]:
    """Compute on one thread meanwhile if this process is a fork, and so may lack OpenMP's threads."""
    if not is_fork():
        yield
        return
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def _torchs(name: str) -> Any:
    # the search includes the library's dependencies, and so finds torch's OpenMP among the copies of other packages
    return getattr(ctypes.CDLL(torch._C.__file__), name, None)


def _find_pause() -> Callable[[int], int] | None:
    pause: Callable[[int], int] | None = _torchs("omp_pause_resource_all")
    return pause


def _in_child(keeps_threads: bool, target: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if not keeps_threads:
        os.environ["OMP_NUM_THREADS"] = "1"  # else Lightning sets its own number
        torch.set_num_threads(1)
    if systems.LINUX:
        _limit_other_copies()
    return target(*args, **kwargs)


def _limit_other_copies() -> None:
    """Give one thread to each further GNU OpenMP. scikit-learn uses its own if it is imported before torch."""
    own = ctypes.cast(_torchs("omp_set_num_threads"), ctypes.c_void_p).value
    mapped = os.fsdecode(Path("/proc/self/maps").read_bytes())
    for path in filter(os.path.exists, set(_GNU_OPENMP.findall(mapped))):
        set_threads = ctypes.CDLL(path).omp_set_num_threads
        if ctypes.cast(set_threads, ctypes.c_void_p).value != own:
            set_threads(1)
