"""Pinned host memory of an exact size, which a GPU copies in the background. torch's takes a power of two."""

import logging
import mmap
import os
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.transport.gpu import selected

log = logging.getLogger(__name__)


def lock(memory: Tensor, device: torch.device, owner: object) -> Callable[[], object]:
    """Page-lock ``memory`` until ``owner`` is released or the result is called; warn if that is refused."""
    if code := _pin(memory, device):
        _warn(code)
        return lambda: None
    unlock = weakref.finalize(owner, _unlock, memory, device, os.getpid())
    unlock.atexit = False
    return unlock


def host_bytes(nbytes: int, device: torch.device) -> Tensor:
    """Return uninitialized host memory (1-D, uint8) for copies from and to ``device``; pinned if that is a GPU."""
    if device.type == "cpu" or not nbytes:
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu")
    memory = mmap.mmap(-1, nbytes)  # whole pages, which a fork does not copy
    owner = np.frombuffer(memory, dtype=np.uint8)
    lock(torch.frombuffer(memory, dtype=torch.uint8), device, owner)
    return torch.from_numpy(owner)


def _pin(memory: Tensor, device: torch.device) -> int:
    """Page-lock ``memory`` for asynchronous copies from and to ``device``; return the runtime's error code.

    The runtime keeps an error for the thread whose call failed, and torch raises it after the next kernel of that
    thread. torch cannot reset it, so a thread makes this call alone.
    """

    def register() -> int:
        with selected(device):
            return int(torch.get_device_module(device).cudart().cudaHostRegister(memory.data_ptr(), memory.nbytes, 0))

    with ThreadPoolExecutor(1, thread_name_prefix="page-lock") as thread:
        return thread.submit(register).result()


def _unlock(memory: Tensor, device: torch.device, process: int) -> None:
    if os.getpid() == process:  # a fork cannot call the runtime
        with selected(device):
            torch.get_device_module(device).synchronize(device)  # a copy may still run
            torch.get_device_module(device).cudart().cudaHostUnregister(memory.data_ptr())


@cache
def _warn(code: int) -> None:
    log.warning(
        "Cannot pin host memory (error %d), so the GPU waits for copies of snapshots. Check `ulimit -l`, and the"
        " free memory.",
        code,
    )
