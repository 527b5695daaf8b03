"""Statistics of exchanges, the distance between partners, and the error for replicas that are not finite."""

import logging
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Literal, Self, get_args

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import HOST, Chunks, ranges
from lightning_gossip.replica.tensors import wide

log = logging.getLogger(__name__)

NonFinite = Literal["heal", "error"]
NONFINITE: tuple[NonFinite, ...] = get_args(NonFinite)
REMEDY = "Lower the learning rate, or clip gradients"
"""What to do about a replica that diverges, if the algorithm has no setting that helps."""
STALLED_AFTER = 3
"""Failed exchanges in a row after which a replica counts as no longer exchanging."""


def with_range_of(wire_dtype: object, remedy: str) -> str:
    """Return ``remedy``, after the range of ``wire_dtype`` if finite float32 weights can overflow on the wire."""
    if wire_dtype not in (torch.float16, "float16"):
        return remedy
    limit = f'`wire_dtype="float16"` holds values only up to {torch.finfo(torch.float16).max:,.0f}'
    return f'{limit}. If a weight or its change can be larger, pass "bfloat16". If training diverges: {remedy}'


class NotFinite(RuntimeError):
    """A replica has NaN or infinite values. They have reached neither other replicas nor the consensus model.

    With ``nonfinite="heal"``, it is raised only if no healthy replica is left, or if healing does not last.

    Attributes:
        rank: rank of the replica.
        step: step at which it was found.
    """

    def __init__(self, rank: int, step: int, found_by: int, detail: str = "") -> None:
        ending = f": {detail}" if detail else f" (found by rank {found_by})"
        super().__init__(f"the replica of rank {rank} is not finite at step {step}{ending}")
        self.rank = rank
        self.step = step

    def advising(self, remedy: str) -> Self:
        """Append a sentence to the message, and return this error."""
        self.args = (f"{self}. {remedy}",)
        return self


@dataclass
class ExchangeStats:
    """Statistics of this rank's exchanges: counts since the start, other values for the last step.

    Attributes:
        exchanges: number of snapshots received and mixed.
        bytes_sent: bytes of snapshots sent.
        bytes_received: bytes of snapshots received.
        wait_seconds: time for which training waited for transfers in the last step.
        mix_seconds: time for snapshots and mixing in the last step.
        partner: smallest rank of the partners in the exchange applied in the last step, -1 for none; None if all ranks
            exchange with all.
        partner_distance: ‖s_i − s_k‖ / ‖s_i‖ of the exchange applied in the last step, mean over its partners; None
            without an exchange, or if ``Exchange.measure`` is False.
        healed: how often this replica was not finite and took healthy parameters.
        skipped: partners that gossip has skipped, or rounds that were discarded, for any reason.
        failed_in_a_row: exchanges lost to a broken link, or discarded rounds, since the last successful one.
    """

    exchanges: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    wait_seconds: float = 0.0
    mix_seconds: float = 0.0
    partner: int | None = -1
    partner_distance: float | None = None
    healed: int = 0
    skipped: int = 0
    failed_in_a_row: int = 0

    @classmethod
    def of(cls, saved: Mapping[str, Any]) -> Self:
        """Create statistics from saved ones, also from another class of exchanges; unknown fields are ignored."""
        names = {field.name for field in fields(cls)}
        return cls(**{name: value for name, value in saved.items() if name in names})


def totals_of(stats: object) -> dict[str, int]:
    """Return the counts since the start of a run that ``stats``, of any kind of exchange, has."""
    names = ("exchanges", "skipped", "pushes", "pulls", "bytes_sent", "bytes_received")
    return {name: getattr(stats, name) for name in names if hasattr(stats, name)}


class Misses:
    """Counts the exchanges in a row that ``rank`` has missed with each live partner, and warns when they add up."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._counts = Counter[int]()

    def add(self, partner: int, cause: str) -> int:
        """Count a missed exchange, and return how many there have been in a row."""
        self._counts[partner] += 1
        if self._counts[partner] == STALLED_AFTER:
            log.warning(
                "Rank %d has missed %d exchanges in a row with rank %d, which is alive: %s. It keeps reconnecting."
                " Check the network between their nodes.",
                *(self._rank, STALLED_AFTER, partner, cause),
            )
        return self._counts[partner]

    def clear(self, partner: int) -> None:
        """Note a successful exchange."""
        del self._counts[partner]


def mean_distance(own: Sequence[Tensor], received: Sequence[Sequence[Tensor]], device: torch.device = HOST) -> float:
    """Return the mean over ``received`` of ‖own − received_k‖ / ‖own‖; each snapshot is given as segments."""
    norm = _distance(device, own)
    distances = [_distance(device, own, segments) for segments in received]
    return sum(distances) / len(distances) / norm if norm > 0 else 0.0


def _distance(device: torch.device, ours: Sequence[Tensor], theirs: Sequence[Tensor] | None = None) -> float:
    """Return ‖ours − theirs‖, or ‖ours‖ without ``theirs``, over all segments.

    ``device`` computes in float32 or wider, because a difference rounded to bfloat16 would be too inaccurate.
    """
    norms = []
    chunks = Chunks(device)
    for index, segment in enumerate(ours):
        for where in ranges(segment.numel(), device):
            values = chunks.read(segment, where).to(wide(segment.dtype))
            difference = values if theirs is None else values - chunks.read(theirs[index], where)
            norms.append(torch.linalg.vector_norm(difference))
    return math.hypot(*torch.stack(norms).tolist())
