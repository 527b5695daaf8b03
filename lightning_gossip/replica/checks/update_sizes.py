"""Warns of a replica whose updates are finite, but orders of magnitude larger than those of the others.

An exchange moves a replica by about as much as the other replicas have trained. So each rank compares these moves with
its own updates, which needs no communication and works for every algorithm and codec. It reads a few hundred weights
around each exchange, and evaluates them in batches, so that frequent exchanges rarely synchronize with the device.
"""

import logging
import math
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import host_copy
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.tensors import elements, sample_stride

log = logging.getLogger(__name__)

RATIO = 100
"""Size of a move, relative to the largest own update between two exchanges, above which a rank warns."""

_OF_WEIGHTS = 0.1
"""Smallest such move relative to the weights. In a warm-up from 0, even quantization noise dwarfs the updates."""
_TENSORS = 8
"""Largest number of parameters that are sampled."""

_STEPS = 32
"""Smallest number of steps between two evaluations."""


class UpdateSizes:
    """Compares the updates of one replica with the moves of its exchanges.

    Args:
        parameters: returns the replica's parameters by name.
        gain: how many times larger than an update a move may be by design.
    """

    def __init__(self, parameters: Callable[[], Mapping[str, Tensor]], rank: int, gain: float = 1.0) -> None:
        self._parameters = parameters
        self._rank = rank
        self._limit = RATIO * gain
        self._largest_update = 0.0
        self._evaluated_at = 0
        self._views: list[Tensor] = []
        self._last: Tensor | None = None  # the sample from which the next update is measured
        self._samples: list[Tensor] = []  # three for each move: before the update, before the move, after the move
        self._moves: list[tuple[int, int | None]] = []  # step and partner

    def start(self) -> None:
        """Measure the next update from the current parameters."""
        self.stop()
        trained = [p for p in self._parameters().values() if p.requires_grad and p.is_floating_point() and p.numel()]
        for parameter in trained[:: -(len(trained) // _TENSORS + 1)]:
            data = elements(parameter)
            if data is not None and data.device == trained[-1].device and data.itemsize > 1:
                # not `reshape`, which would copy a tensor that is not contiguous
                self._views.append(data.as_strided((data.numel(),), (1,))[:: sample_stride(data)])
        self._last = self.sample()

    def sample(self) -> Tensor | None:
        """Return a copy of the sampled weights; None unless :meth:`start` has found some."""
        return torch.cat(self._views) if self._views else None

    def note_move(self, before: Tensor | None, step: int, partner: int | None) -> None:
        """Record a move from the :meth:`sample` ``before``. ``partner`` is None or negative if there is none."""
        if before is not None and self._last is not None:
            self._samples += self._last, before, torch.cat(self._views)
            self._last = self._samples[-1]
            self._moves.append((step, partner))
            if step >= self._evaluated_at + _STEPS:
                self._evaluated_at = step
                self.start()  # parameters may have been frozen or replaced

    def evaluate(self) -> None:
        """Warn if one of the recorded moves was too large."""
        if not self._moves:
            return
        with overlapped():
            copied = host_copy(torch.stack(self._samples))
        samples = copied.double().view(len(self._moves), 3, -1)
        moves = self._moves
        self._moves = []
        self._samples = []
        sizes = torch.cat([samples[:, :1], samples.diff(dim=1)], dim=1).norm(dim=2).tolist()
        for (step, partner), (weights, update, move) in zip(moves, sizes, strict=True):
            if not math.isfinite(update + move):
                continue
            self._largest_update = max(self._largest_update, update)
            if move > self._limit * self._largest_update > 0 and move > _OF_WEIGHTS * weights:
                self._warn(step, partner, move / self._largest_update)
                self._limit = math.inf

    def stop(self) -> None:
        """Evaluate the recorded moves, and ignore further ones until :meth:`start`."""
        self.evaluate()
        self.close()

    def close(self) -> None:
        """Release the parameters and samples without using the device, which may have failed."""
        self._views = []
        self._last = None
        self._samples = []
        self._moves = []

    def _warn(self, step: int, partner: int | None, ratio: float) -> None:
        has_partner = partner is not None and partner >= 0
        log.warning(
            "Another replica's update is orders of magnitude larger than those of rank %d: the exchange at step %d"
            " moved its weights %.3g times as far as its own training ever did between two exchanges. Check the data,"
            " learning rate and hardware of %s, or clip gradients.",
            self._rank,
            step,
            ratio,
            f"its partner, rank {partner}" if has_partner else "the ranks that do not log this warning",
        )
