"""The scheme of DiLoCo."""

from __future__ import annotations

import torch

from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.exchange.rounds.scheme import Period, PeriodicAveraging
from lightning_gossip.rules.outer import OuterStep

_ResumableRounds = Rounds  # named by the pickled strategies of versions 0.4 to 0.11


def diloco(
    period: Period,
    outer_lr: float,
    outer_momentum: float,
    delay: int,
    fragments: int,
    wire_dtype: torch.dtype | str | Codec | None,
    outer_warmup: int,
    own_pace: bool = False,
    overlap: bool | None = None,
) -> PeriodicAveraging:
    """Return the scheme of DiLoCo; a wire dtype of "auto" stands for 4 bits."""
    outer = OuterStep(outer_lr, outer_momentum, outer_warmup)
    wire = "int4" if wire_dtype == "auto" else wire_dtype
    return PeriodicAveraging(period, delay, fragments, wire, outer, own_pace, overlap)
