"""What an exception says about its cause: this node's hardware, a signal, a lost connection, or the training script."""

import errno
import re
import signal

import torch
from torch.distributed import DistError

TERMINATED = 128 + signal.SIGTERM
"""The exit code of a process that ends because of SIGTERM, as a shell reports it."""

_RESOURCE_ERRORS = (errno.ENOMEM, errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS)

# torch raises a plain RuntimeError for these, so only the message identifies them
_DEVICE_MESSAGE = re.compile(r"(CUDA|CUDA driver|HIP|cuDNN|cuFFT|cusolver) error|\[enforce fail at alloc_cpu")
_GLOO_MESSAGE = re.compile(r"\[[^]]*gloo[/\\]transport|Application timeout caused pair closure")


class Disconnected(RuntimeError):
    """Another process of the run has died or does not answer."""


class Disagreement(RuntimeError):
    """An error that all ranks find in the same collective. It ends all of them, because a retry would not help."""


class StopRequested(SystemExit):
    """Stands for the exception with which a script ends on purpose, for example in its own SIGTERM handler."""


def is_local_fault(error: BaseException) -> bool:
    """Whether this rank's device, memory or disk has failed. A retry would not help, but other ranks can continue."""
    if isinstance(error, OSError):
        return error.errno in _RESOURCE_ERRORS
    return isinstance(error, (MemoryError, torch.OutOfMemoryError, torch.AcceleratorError)) or (
        type(error) is RuntimeError and _DEVICE_MESSAGE.match(str(error)) is not None
    )


def is_disconnection(error: BaseException) -> bool:
    """Whether another process, or the connection to it, has failed."""
    return isinstance(error, (Disconnected, DistError)) or (
        type(error) is RuntimeError and _GLOO_MESSAGE.search(str(error)) is not None
    )


def signal_of(error: BaseException) -> str | None:
    """Return the name of the signal that ``error`` stands for, if any."""
    if isinstance(error, KeyboardInterrupt):
        return "SIGINT"
    return "SIGTERM" if isinstance(error, SystemExit) and error.code == TERMINATED else None


def is_external(error: BaseException) -> bool:
    """Whether ``error`` comes from outside the training script, and so is no sign of a problem with the model."""
    return signal_of(error) is not None or isinstance(error, StopRequested) or is_disconnection(error)
