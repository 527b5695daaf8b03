"""Calls of a GPU's runtime: the selected device, that of a process group, and times.

Every device but the CPU is treated as ``torch.cuda`` describes it, through ``torch.get_device_module``.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from typing import Any

import torch
import torch.distributed as dist


def selected(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context in which this thread's calls refer to ``device``; it does nothing for the CPU.

    A thread starts with the first GPU selected. Most calls create a context on it, also those that wait for an event or
    pin memory. Without this selection each rank would take some hundred megabytes of the first GPU.
    """
    return nullcontext() if device.type == "cpu" else torch.get_device_module(device).device(device)


def current_stream(device: torch.device) -> Any:
    """Return this thread's stream on a GPU; None for the CPU."""
    return None if device.type == "cpu" else torch.get_device_module(device).current_stream(device)


def lazy_nccl(backend: str, device: torch.device | None) -> dict[str, Any]:
    """Return the arguments of a new process group whose NCCL takes ``device``, and connects only when it is used.

    A connection needs GPU memory, a GPU for each rank, and a network that NCCL can use. By default, a group
    connects at once, and without a ``device_id`` it takes the GPU whose index is ``LOCAL_RANK``, whichever is selected.

    Args:
        backend: the backend of the group, such as ``"cpu:gloo,cuda:nccl"``.
        device: the device of this rank. There are no arguments unless ``backend`` names NCCL for it.
    """
    if device is None or f"{device.type}:nccl" not in backend or not dist.is_nccl_available():
        return {}
    options: Any = dist.ProcessGroupNCCL.Options()  # one for each group, since torch writes the group's name into it
    options.lazy_init = True
    return {"device_id": device, "pg_options": options}


def busy_probe(device: torch.device) -> Callable[[], bool]:
    """Return a function with which any thread asks, without waiting, whether this thread's stream has work left."""
    if device.type == "cpu":
        return lambda: False
    stream = torch.get_device_module(device).current_stream(device)

    def is_busy() -> bool:
        with suppress(RuntimeError), selected(device):  # the training thread reports a device that has failed
            return not stream.query()
        return False

    return is_busy


class Stopwatch:
    """Measures elapsed time, without the time that ``device`` needs to finish the work that is already queued.

    The host runs ahead of a GPU. Whatever waits for the GPU next also waits for the queued steps, and the host's clock
    would count these as its own time.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._began = time.perf_counter()
        stream = current_stream(device)
        self._queued = None if stream is None or stream.query() else self._mark(stream)

    def seconds(self) -> float:
        """Return the time so far, without waiting for a kernel."""
        if self._queued is None:
            return time.perf_counter() - self._began
        with selected(self._device):
            if not self._queued.query():
                return 0.0
            now = self._mark(_idle_stream(self._device))
            now.synchronize()
            return max(0.0, float(self._queued.elapsed_time(now)) / 1e3)

    def _mark(self, stream: torch.Stream) -> Any:
        return stream.record_event(torch.get_device_module(self._device).Event(enable_timing=True))


@cache
def _idle_stream(device: torch.device) -> Any:
    return torch.get_device_module(device).Stream(device, priority=-1)  # from another pool than the streams that copy
