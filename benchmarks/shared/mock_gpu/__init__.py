"""A mock GPU, on which the package's code for streams and NCCL runs unchanged.

* ``device.cpp`` keeps tensors in host memory, counts their bytes, and refuses to mix devices
* :mod:`.streams`: streams, events, a clock and counters; :mod:`.memory`: pinned memory, and the check for races
* :mod:`.tracer` follows torch's operations for these; :mod:`.nccl` has NCCL's rules

It cannot show speed, the driver's limits, or whether NCCL connects. Autocast does nothing.
It needs a C++ compiler. A process cannot unload it, so :func:`run` loads it in a fork.
"""

import ctypes
import gc
import hashlib
import multiprocessing
import os
import shutil
import signal
import subprocess
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from filelock import FileLock
from lightning.pytorch.accelerators import CPUAccelerator

from benchmarks.shared.mock_gpu import memory, nccl, streams, tracer
from benchmarks.shared.mock_gpu.streams import NAME, device
from lightning_gossip.replica.consensus import compressed_mean, mean
from lightning_gossip.replica.snapshots import chunks, host_copies
from lightning_gossip.transport import node_memory, pieces

COMPILER = shutil.which(os.environ.get("CXX", "g++"))
_SOURCE = Path(__file__).with_name("device.cpp")


class Findings(AssertionError):
    """The code has broken rules of CUDA or NCCL."""


class Accelerator(CPUAccelerator):
    """For ``Trainer(accelerator=Accelerator())``, within :func:`run`."""

    def setup_device(self, device: torch.device) -> None:
        pass

    @staticmethod
    def get_parallel_devices(devices: Any) -> list[torch.device]:
        return [device()] * devices


def take_peak() -> int:
    """Return the most bytes that this process had on the device since the last call; within :func:`run`."""
    peak = _counter("peak_bytes")
    most, peak.value = peak.value, _counter("allocated_bytes").value
    return most


def set_memory(total: int, of_others: int = 0) -> None:
    """Set the bytes that the device reports to have, and those that other processes hold; within :func:`run`."""
    module = getattr(torch, NAME)
    module.mem_get_info = lambda device=None: (total - of_others - module.memory_reserved(), total)


def _counter(name: str) -> ctypes.c_int64:
    return ctypes.c_int64.in_dll(ctypes.CDLL(library()), name)


def use_chunks_of(numel: int) -> None:
    """Shrink the package's buffers of a fixed size, which would hold all of a small model; within :func:`run`."""
    chunks.DEVICE_CHUNK = mean.MESSAGE = compressed_mean.MESSAGE = numel
    host_copies.BUFFER_BYTES = 64 * numel
    pieces.LEAST_BYTES = 4 * numel
    node_memory.LEAST_BYTES = numel


def run[T](function: Callable[[], T], timeout: float = 120, traced: bool = True) -> T:
    """Call ``function`` as :func:`in_fork` does, with the device; raise :class:`Findings` of any of its processes.

    If it is not ``traced``, it runs several times as fast, and only bytes on the device are counted: no race is found.
    """

    def with_device() -> T:
        _load(built)
        with tracer.install() if traced else tracer.only_collectives():
            return function()

    built = library()
    with tempfile.NamedTemporaryFile("r") as file:
        streams.findings = Path(file.name)
        try:
            return in_fork(with_device, timeout)
        finally:
            if found := dict.fromkeys(file.read().splitlines()):
                raise Findings("\n".join(found))


def in_fork[T](function: Callable[[], T], timeout: float) -> T:
    """Call ``function`` in a fork, and return its result with all tensors on the CPU.

    Raises:
        RuntimeError: with the traceback of an error in the function.
        TimeoutError: after ``timeout`` seconds.
    """

    def child(file: Path) -> None:
        os.setpgid(0, 0)
        try:
            torch.save((function(), None), file)
        except BaseException:  # noqa: BLE001 - given to the caller
            torch.save((None, traceback.format_exc()), file)

    gc.collect()  # otherwise the fork would destroy objects whose threads it does not have
    with tempfile.TemporaryDirectory() as folder:
        process = multiprocessing.get_context("fork").Process(target=child, args=(file := Path(folder, "result.pt"),))
        process.start()
        try:
            process.join(timeout)
            if process.exitcode is None:
                raise TimeoutError(f"no result from the process with the device after {timeout:g} s")
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join()
        if process.exitcode:
            raise RuntimeError(f"the process with the device ended with code {process.exitcode}")
        result, error = torch.load(file, map_location="cpu", weights_only=False)
    if error is not None:
        raise RuntimeError(error)
    return result


@cache
def library() -> Path:
    """Return the compiled device, which is kept in ``build/`` for each version of its source and of torch."""
    key = hashlib.sha256(_SOURCE.read_bytes() + f"{torch.__version__}{torch.__file__}".encode()).hexdigest()[:16]
    target = _SOURCE.parents[3] / "build" / f"mock_gpu_{key}.so"
    target.parent.mkdir(exist_ok=True)
    with FileLock(target.with_suffix(".lock"), timeout=660):  # else every worker of a test run would compile it
        if not target.exists():
            _compile(target)
    return target


def _compile(target: Path) -> None:
    if COMPILER is None:
        raise RuntimeError("The mock GPU needs a C++ compiler. Install g++, or name another in CXX.")
    home = Path(torch.__file__).parent
    with tempfile.TemporaryDirectory(dir=target.parent) as folder:
        flags = "-std=c++20", "-shared", "-fPIC", f"-I{home}/include", f"-L{home}/lib", f"-Wl,-rpath,{home}/lib"
        part = Path(folder, target.name)
        command = COMPILER, *flags, _SOURCE, "-o", part, "-lc10", "-ltorch_cpu"
        subprocess.run(command, check=True, timeout=600)
        part.replace(target)


def _check_graph_capture(optimizer: torch.optim.Optimizer) -> None:
    """Stand in for the question to CUDA in each step of most optimizers. A parameter server has chosen no device."""
    if (where := streams.where()).startswith("parameter_server/"):
        streams.report(f"context on the first GPU: an optimizer asks for the current stream at {where}")


def _load(built: Path) -> None:
    torch.utils.rename_privateuse1_backend(NAME)
    torch.ops.load_library(str(built))
    module = ModuleType(f"torch.{NAME}")
    vars(module).update(
        streams.install() | memory.install(),
        memory_reserved=lambda device=None: _counter("allocated_bytes").value,
        max_memory_reserved=lambda device=None: _counter("peak_bytes").value,
        get_per_process_memory_fraction=lambda device=None: 1.0,
        is_available=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        manual_seed_all=lambda seed: None,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
        get_rng_state=lambda *_: torch.get_rng_state(),
        set_rng_state=lambda *_: None,
    )
    torch._register_device_module(NAME, module)
    set_memory(2**36)
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    torch.set_num_threads(1)
    torch.autograd.set_multithreading_enabled(False)  # autograd may have counted the devices before this one came
    torch.optim.Optimizer._accelerator_graph_capture_health_check = _check_graph_capture
    torch.optim.Optimizer._cuda_graph_capture_health_check = _check_graph_capture
    torch.accelerator.empty_cache = lambda: None
    torch.cuda._is_in_bad_fork = lambda: False  # Lightning would refuse to fork ranks, which use no CUDA
    tracer.serialize_lookups()
    nccl.install()
