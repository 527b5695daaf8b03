"""How a ``fit`` reports where its time goes. :mod:`.speedup` implements it for the runs that are measured."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol

STEPS = "steps"
WAITING = "waiting"
VALIDATIONS = "validations"
CHECKPOINTS = "checkpoints"
KINDS = (STEPS, WAITING, VALIDATIONS, CHECKPOINTS)


class Meter(Protocol):
    """Measures one rank's throughput."""

    def count(self, batch: Any) -> None:
        """Count the samples of a training batch."""

    def run_batch(self, batch: Callable[[], None]) -> None:
        """Run and time a training batch."""

    def timing(self, kind: str) -> AbstractContextManager[None]:
        """Return a context whose duration counts as one of the ``KINDS``."""

    def report(self) -> None:
        """Print and log the results; a collective."""
