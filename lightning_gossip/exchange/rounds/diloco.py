"""DiLoCo's default arguments, and those with which runs of version 0.3 and earlier continue."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from lightning_gossip.arguments import check_integer
from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.exchange.rounds.scheme import Period, PeriodicAveraging
from lightning_gossip.rules.outer import OuterStep

log = logging.getLogger(__name__)

PERIOD = 15
WIRE_DTYPE = "int4"
WARMUP = 300
_EARLIER_PERIOD = 100


def diloco(
    period: Period | None,
    outer_lr: float,
    outer_momentum: float,
    delay: int,
    fragments: int,
    wire_dtype: torch.dtype | str | Codec | None,
    outer_warmup: int | None,
    own_pace: bool = False,
    overlap: bool | None = None,
) -> PeriodicAveraging:
    """Return the scheme of DiLoCo; a period or warm-up of None and a wire dtype of "auto" stand for the default."""
    outer = OuterStep(outer_lr, outer_momentum)

    def with_defaults(steps: int, dtype: str | None, warmup: int) -> PeriodicAveraging:
        step = replace(outer, warmup=warmup if outer_warmup is None else outer_warmup)
        wire = dtype if wire_dtype == "auto" else wire_dtype
        return PeriodicAveraging(steps if period is None else period, delay, fragments, wire, step, own_pace, overlap)

    # scripts for version 0.3 could count on room for a delay of 99
    fits = period is not None or (
        check_integer("delay", delay, low=0) < PERIOD and check_integer("fragments", fragments, low=1) <= PERIOD
    )
    scheme = with_defaults(PERIOD if fits else _EARLIER_PERIOD, WIRE_DTYPE, WARMUP)
    if (period, delay, fragments) == (None, 0, 1) and wire_dtype in ("auto", None):
        earlier = PeriodicAveraging(PERIOD, 0, 1, WIRE_DTYPE, scheme.outer)
    else:
        earlier = with_defaults(_EARLIER_PERIOD, None, 0)
    scheme.make_rounds = partial(_ResumableRounds, earlier)
    return scheme


class _ResumableRounds(Rounds):
    """Rounds that take the arguments of ``earlier`` if they continue a run of version 0.3 or earlier."""

    def __init__(self, earlier: PeriodicAveraging, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._earlier = earlier
        self._has_earlier_defaults = False

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"earlier_defaults": self._has_earlier_defaults}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        earlier = self._earlier.period, self._earlier.wire_dtype, self._earlier.outer
        if state.get("earlier_defaults", True) and earlier != (self.period, self.wire_dtype, self._state.step):
            self.pause()
            self.period = int(self._earlier.period)
            self.wire_dtype = self._earlier.wire_dtype
            self._state.step = self._earlier.outer
            self._has_earlier_defaults = True
            log.warning("This training began with DiLoCo's earlier defaults. It keeps %s.", self._earlier.as_json())
        super().load_state_dict(state)
