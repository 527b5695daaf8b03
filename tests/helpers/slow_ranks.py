"""Give ranks unequal speeds that depend neither on the node nor on its load."""

import time
from contextlib import contextmanager
from multiprocessing import RawArray, Semaphore

import pytest
from lightning.pytorch.strategies import Strategy

from helpers.waiting import LIMIT
from lightning_gossip.batches import queue_client


class StepGate:
    """Lets threads or forks begin their steps in the order that they would have if a step lasted ``ticks[rank]``."""

    def __init__(self, *ticks):
        self._ticks, self._clocks = ticks, RawArray("q", len(ticks))
        self._wake = [Semaphore(0) for _ in ticks]

    def begin_step(self, rank, is_awaited):
        """Wait for this rank's turn, or until ``is_awaited()``: a rank that waits for this one takes no more turns."""
        deadline = time.monotonic() + LIMIT
        while rank not in self._next():
            if is_awaited():
                return
            assert time.monotonic() < deadline, f"rank {rank} waits for a step of the ranks {self._next()}"
            self._wake[rank].acquire(timeout=0.05)
        self._clocks[rank] += self._ticks[rank]
        for other in self._next():
            self._wake[other].release()

    def _next(self):
        clocks = self._clocks[:]
        return [rank for rank, clock in enumerate(clocks) if clock == min(clocks)]


@contextmanager
def steps_lasting(*ticks):
    """Put a :class:`StepGate` before each `training_step` of a forked fit: ``3, 1`` makes rank 0 three times slower.

    The ranks may wait for each other only at barriers. That excludes synchronous exchanges, collectives in a step, and
    the pauses of fast ranks with fixed shards. The gate is not a callback, which would turn load balancing off.
    """
    gate, training_step = StepGate(*ticks), Strategy.training_step

    def gated(strategy, *args, **kwargs):
        barriers = strategy.coordinator.actions.pending_barriers
        gate.begin_step(strategy.global_rank, lambda: barriers.awaited_barrier or barriers.is_awaited(barriers.watched))
        return training_step(strategy, *args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Strategy, "training_step", gated)
        patch.setattr(queue_client, "_MOST_IN_FLIGHT", 0)  # these further claims depend on measured times
        yield
