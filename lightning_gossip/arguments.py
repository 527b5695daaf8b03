"""Checks of arguments. Every error message contains the argument's name, the given value and the allowed values."""

import math
import tempfile
from collections.abc import Collection
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch

MOST_PROCESSES = 512
"""Limit on the ranks or shards that one argument starts. Each takes hundreds of megabytes, so more is a mistake."""

MOST_RANKS = 2**16
"""Limit on the ranks or nodes of a run."""

_LARGEST = 2**63 - 1
"""Default limit on a number: messages hold counts as int64, and factors must fit into float32."""

_LONGEST = timedelta(days=10_000)
"""Limit on every time. Deadlines are nanoseconds in an int64, and some add up several timeouts."""


def check_number(
    name: str,
    value: Any,
    *,
    low: float,
    high: float = math.inf,
    open_low: bool = False,
    open_high: bool = False,
    limit: float = _LARGEST,
) -> float:
    """Return ``value`` as a float if it is a finite real number from ``low`` to ``high``, within ``limit``.

    Raises:
        ValueError: if it is not. ``open_low`` and ``open_high`` exclude the bound itself.
    """
    allowed = f"a number in {'(' if open_low else '['}{low:g}, {high:g}{')' if open_high or math.isinf(high) else ']'}"
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool) and abs(value) < math.inf
    if not is_number or not low <= value <= high or (open_low and value == low) or (open_high and value == high):
        raise ValueError(f"`{name}` must be {allowed}, got {value!r}")
    _check_limit(name, value, limit)
    return float(value)


def check_integer(
    name: str, value: Any, *, low: int, high: int | None = None, why: str = "", limit: int = _LARGEST
) -> int:
    """Return ``value`` if it is an integer from ``low`` to ``high``; ``why`` explains the bound in the message.

    ``limit`` is a technical bound, far above any useful value. Only a value that exceeds it gets a message about it.

    Raises:
        ValueError: if it is not.
    """
    is_integer = isinstance(value, int) and not isinstance(value, bool)
    if not is_integer or value < low or (high is not None and value > high):
        allowed = f"an integer of at least {low}" if high is None else f"an integer from {low} to {high}"
        raise ValueError(f"`{name}` must be {allowed}{why and f' ({why})'}, got {value!r}")
    _check_limit(name, value, limit)
    return int(value)


def check_seconds(name: str, value: Any, *, low: float = 0, open_low: bool = True) -> float:
    """Return ``value`` if it is a time in seconds; by default a positive one.

    Raises:
        ValueError: if it is not.
    """
    return check_number(name, value, low=low, open_low=open_low, limit=int(_LONGEST.total_seconds()))


def _check_limit(name: str, value: float, limit: float) -> None:
    if value > limit:
        raise ValueError(f"`{name}` must be at most {limit}, got {value!r}")


def check_choice(name: str, value: Any, choices: Collection[Any], *, otherwise: str = "") -> Any:
    """Return ``value`` if it is one of ``choices``; ``otherwise`` describes other allowed values in the message.

    Raises:
        ValueError: if it is not.
    """
    # compares types too, because 1 == True, and uses no hashing, because a value may be unhashable
    if not any(type(value) is type(choice) and value == choice for choice in choices):
        listed = ", ".join(repr(choice) for choice in choices)
        raise ValueError(f"`{name}` must be one of {listed}{otherwise and f', or {otherwise}'}; got {value!r}")
    return value


def check_timeout(name: str, value: Any) -> timedelta:
    """Return ``value`` if it is a positive :class:`~datetime.timedelta` of at most 10,000 days.

    Raises:
        ValueError: if it is not.
    """
    if not isinstance(value, timedelta) or value <= timedelta(0):
        raise ValueError(f"`{name}` must be a positive datetime.timedelta, got {value!r}")
    if value > _LONGEST:
        raise ValueError(f"`{name}` must be at most {_LONGEST.days} days, got {value!r}")
    return value


def make_folder(name: str, value: Path) -> None:
    """Create the folder ``value`` unless it exists.

    Raises:
        ValueError: if it is a file, or files cannot be written there.
    """
    try:
        value.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=value).close()
    except OSError as error:
        raise ValueError(
            f"`{name}` must be a folder that can be written, got {str(value)!r}: {error.strerror}"
        ) from None


NICKNAMES = {
    "bf16": "bfloat16",
    "fp16": "float16",
    "16": "float16",
    "half": "float16",
    "fp32": "float32",
    "32": "float32",
}
"""Other names for dtypes, each with the one that ``wire_dtype`` accepts."""


def describe_object(value: object) -> str:
    """Return a text for a user's object that is equal in all processes that construct it in the same way.

    That is its ``repr`` if its class defines one; otherwise the class name with the public numbers and strings.
    """
    if type(value).__repr__ is not object.__repr__:
        return repr(value)
    settings = [
        f"{name}={setting!r}"
        for name, setting in getattr(value, "__dict__", {}).items()
        if not name.startswith("_") and isinstance(setting, (int, float, str, torch.dtype))
    ]
    return f"{type(value).__qualname__}({', '.join(settings)})"
