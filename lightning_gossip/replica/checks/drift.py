"""Warns of replicas that have drifted so far apart that their average is a poor model."""

import logging
import math
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor
from torch.nn.utils import get_total_norm

log = logging.getLogger(__name__)

LARGEST_DISTANCE = 0.4
"""The consensus distance above which a run warns. The benchmarks' defaults and recipes peak at 0.08 to 0.25."""

_LEAST_NORM = 1.0
"""A smaller model counts as this large. The distance is relative, so it says nothing about weights near zero."""

_INTERVALS = ("period", "probability", "n_push", "n_pull")


class DriftCheck:
    """Watches the consensus distances of one run, and warns once.

    Args:
        arguments: those of the scheme, by name.
        parameters: returns those of this rank's replica.
    """

    def __init__(self, arguments: Mapping[str, Any], parameters: Callable[[], Mapping[str, Tensor]]) -> None:
        self._parameters = parameters
        self._intervals = {name: arguments[name] for name in _INTERVALS if arguments.get(name) not in (None, 1)}
        self._has_warned = False

    def note(self, distance: float, step: int) -> None:
        """Warn if the consensus ``distance`` at ``step`` is the first that is too large."""
        if self._has_warned or not distance > LARGEST_DISTANCE:
            return
        floats = (p.detach() for p in self._parameters().values() if p.is_floating_point())
        norm = get_total_norm([p for p in floats if p.itemsize > 1])  # float8 is not trained, and has no norm
        of_consensus = float(norm) / math.hypot(1, distance)  # on average, a replica is that much larger
        if distance * of_consensus < LARGEST_DISTANCE * _LEAST_NORM:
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
