"""When the next adaptive round is due, and what it carries, from the times that all replicas have reported."""

import math
import statistics
from collections import deque
from collections.abc import Mapping
from typing import Any

from lightning_gossip.compression.select import bits_sent
from lightning_gossip.rules import sync_interval as rule
from lightning_gossip.rules.sync_interval import LEAST_STEPS, PARTS

WHOLE = (0, PARTS)


class Timer:
    """Measures one replica's steps and rounds, and tells when its next round is due. Times are in seconds.

    Args:
        ranks: number of replicas.
        chooses_code: whether the code follows the link's bandwidth.
        votes: whether the replicas vote on each round, which about doubles its round trips.

    Attributes:
        steps: number of steps since the last round.
        transfer, own: duration of a transfer lately, and of this replica's own work for the last round, both scaled
            to the whole model. After signs, ``transfer`` is what 4 bits would take.
        elements: number of elements that may be divided into parts.
        to_blocking_sync: number of batches until a blocking sync is expected. It may be set at any time; the countdown
            samples it once in each step.
        request: the code that suits this replica's last transfers; None before the first, or if the code is fixed.
            One from a checkpoint serves for the consensus model only: the link may be another one by now.
    """

    def __init__(self, ranks: int = 1, *, chooses_code: bool = False, votes: bool = False) -> None:
        self.ranks = ranks
        self.chooses_code = chooses_code
        self.votes = votes
        self.request: int | None = None
        self._requests: deque[int] = deque(maxlen=3)
        self._bit_seconds: deque[float] = deque(maxlen=3)  # of the last transfers
        self.steps = self.elements = 0
        self.transfer = self.own = self._least_own = 0.0
        self.to_blocking_sync = math.inf
        self._countdown: deque[float] = deque(maxlen=LEAST_STEPS)  # `to_blocking_sync` at the last steps
        self._durations: deque[float] = deque(maxlen=LEAST_STEPS)
        self._transfers: deque[float] = deque(maxlen=3)
        self._began: float | None = None  # of the last step
        self._interrupted: float | None = None
        self._met = 0.0
        self._reports: list[Mapping[str, Any]] = []
        self._is_fastest = False

    def begin_step(self, now: float, own: float) -> None:
        """Note the start of a step; the last one has spent ``own`` seconds on rounds."""
        idle = 0.0 if self._interrupted is None else now - self._interrupted
        if self._began is not None:
            self._durations.append(max(0.0, now - self._began - idle - own))
        self._met += min(idle, max(0.0, now - self._met))  # a blocking sync begins within the pause
        self._began, self._interrupted = now, None
        if self._countdown and not self.to_blocking_sync <= self._countdown[-1] < math.inf:
            self._countdown.clear()
        self._countdown.append(self.to_blocking_sync)

    def note_transfer(self, seconds: float, scale: float = 1.0) -> None:
        """Note the duration of a transfer, of which the model has ``scale``. A single slow one soon counts no more."""
        waits = min(seconds, rule.ROUND_TRIPS * self._latency)
        self._transfers.append(waits + (seconds - waits) * scale)
        self.transfer = statistics.median_low(self._transfers)

    def note_link(self, code: int, nbytes: int, seconds: float) -> None:
        """Note that the link has carried ``nbytes`` of a round with this code in ``seconds``, a round trip included."""
        if not (self.chooses_code and self._reports):
            return
        steps, _, own = self._times()
        bit_seconds = max(0.0, seconds - self._round_trip) / (8 * nbytes)
        self._least_own = min(self._least_own or own, own)  # the first rounds of each code take longer
        self._requests.append(rule.code_for(len(steps), self.elements, bit_seconds, min(steps), self._least_own, code))
        self._bit_seconds.append(bit_seconds)
        self.request = statistics.median_high(self._requests)
        if code:
            self._transfers.clear()
            in_4_bits = self.elements * bits_sent(0, len(steps)) * bit_seconds
            self.note_transfer(in_4_bits + rule.ROUND_TRIPS * self._latency)

    def final_request(self, steps: int) -> int | None:
        """Return the code for the average that ends ``steps`` steps of training; at least as precise as ``request``."""
        if not (self.request and self._bit_seconds):
            return self.request
        seconds = steps * statistics.median(self._durations or [0.0])
        # the slowest measurement, because a short transfer may pass in a burst
        return min(self.request, rule.final_code(len(self._reports), self.elements, max(self._bit_seconds), seconds))

    def interrupt(self, now: float) -> None:
        """Do not count the time until the next step, in which all ranks validate or save."""
        self._interrupted = self._interrupted or now

    def report(self) -> dict[str, Any]:
        """Return the measured times."""
        step = statistics.median(self._durations or [0.0])
        return {
            "step": step,
            "transfer": self.transfer,
            "own": self.own,
            "request": self.request if self._requests else None,
        }

    def met(self, now: float, reports: list[Mapping[str, Any]], own: Mapping[str, Any]) -> None:
        """Note that a round began at the time ``now``, with the reports of all replicas and this one's among them."""
        self._met, self._reports = now, reports
        self._is_fastest = own["step"] == min(report["step"] for report in reports)

    @property
    def is_set(self) -> bool:
        """Whether the times of the other replicas are known."""
        return bool(self._reports)

    def _times(self) -> tuple[list[float], float, float]:
        """Return the replicas' steps, the transfer and the own work. The first round's reports have only steps."""
        steps, transfers, owns = ([report[name] for report in self._reports] for name in ("step", "transfer", "own"))
        if self.code:  # it was chosen for about this time; a part that takes longer delays the next by itself
            transfers = [(LEAST_STEPS + rule.CYCLE) / 2 * min(steps) + rule.ROUND_TRIPS * self._latency]
        return steps, max(transfers) or self.transfer, max(owns) or self.own

    @property
    def code(self) -> int:
        """Code of the next round: the narrowest that a replica requests. The widest signs measure an unknown link."""
        if not (self.chooses_code and self.elements):
            return 0
        requests = [report["request"] for report in self._reports if report["request"] is not None]
        return max(requests) if requests else min(rule.signs_for(self.ranks, self.elements), default=0)

    @property
    def _round_trip(self) -> float:
        """The longest round trip of a replica to the run's store."""
        return max((float(report.get("round_trip", 0)) for report in self._reports), default=0.0)

    @property
    def _latency(self) -> float:
        """The round trip with which a round without votes would wait as long."""
        return self._round_trip * (2 if self.votes else 1)

    @property
    def parts(self) -> int:
        """Number of parts that rounds carry in turn. Signs probe an unknown link with an eighth of the model."""
        if self.code and all(report["request"] is None for report in self._reports):  # the link may be very slow
            return PARTS
        return rule.parts_for(*self._times()[:2], self._latency, self.elements) if self._reports else 1

    def next_range(self) -> tuple[int, int]:
        """Return the first eighth of the model that the next round carries, and the end of its range."""
        if (width := PARTS // self.parts) == PARTS:
            return WHOLE
        first = max((report["range"][1] for report in self._reports), default=0) % PARTS
        return first, (first // width + 1) * width

    def is_due(self, now: float) -> bool:
        """Whether the next round must begin before the next step."""
        parts = self.parts
        if not self._reports or (self._is_fastest and self.steps * parts < LEAST_STEPS):
            return self.steps * parts >= LEAST_STEPS
        steps, transfer, own = self._times()
        step = statistics.median(self._durations or [0.0])
        latest = transfer if self.code else max(transfer, self.transfer)
        if self._rests_within(rule.seconds_before_rest(latest / parts), step):
            return False
        return now + step > self._met + rule.seconds_between_rounds(steps, transfer, own, parts)

    def _rests_within(self, seconds: float, step: float) -> bool:
        """Whether a blocking sync comes this soon, if batches are trained as fast as in the last steps."""
        if len(self._countdown) < 2:
            return False
        per_step = (self._countdown[0] - self._countdown[-1]) / (len(self._countdown) - 1)
        return self._countdown[-1] * step < seconds * per_step
