"""Warns of replicas that have drifted so far apart that their average is a poor model."""

import logging
from collections.abc import Mapping
from typing import Any

log = logging.getLogger(__name__)

LARGEST_DISTANCE = 0.4
"""The consensus distance above which a run warns. The benchmarks' defaults and recipes peak at 0.08 to 0.25."""

_INTERVALS = ("period", "probability", "n_push", "n_pull")


class DriftCheck:
    """Watches the consensus distances of one run, and warns once.

    Args:
        arguments: those of the scheme, by name.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self._intervals = {name: arguments[name] for name in _INTERVALS if arguments.get(name) not in (None, 1)}
        self._has_warned = False

    def note(self, distance: float, step: int) -> None:
        """Warn if the consensus ``distance`` at ``step`` is the first that is too large."""
        if self._has_warned or not distance > LARGEST_DISTANCE:
            return
        self._has_warned = True
        settings = ", ".join(f"{name}={value!r}" for name, value in self._intervals.items())
        log.warning(
            "The replicas have drifted far apart: their consensus distance is %.2f at step %d, and healthy runs stay"
            " below %g. Their average may be a much worse model. Lower the learning rate%s.",
            distance,
            step,
            LARGEST_DISTANCE,
            f", or exchange more often than with `{settings}`" if settings else "",
        )
