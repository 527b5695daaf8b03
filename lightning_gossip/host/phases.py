"""The names under which the phases of an exchange appear in a trace of ``torch.profiler``."""

from contextlib import AbstractContextManager
from typing import Any, Literal

from torch.profiler import record_function

Phase = Literal["snapshot", "post", "wait", "outer_step", "mix"]


def phase(name: Phase) -> AbstractContextManager[Any]:
    """Return the context of one phase."""
    return record_function(f"lightning_gossip::{name}")
