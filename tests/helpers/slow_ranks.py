"""Give ranks and rounds speeds that depend neither on the node nor on its load."""

import time
from contextlib import contextmanager
from multiprocessing import RawArray, Semaphore

import pytest
from lightning.pytorch.strategies import Strategy

from helpers.waiting import LIMIT, until
from lightning_gossip.batches import queue_client
from lightning_gossip.exchange.rounds.adaptive import AdaptiveRounds
from lightning_gossip.rules import sync_interval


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


def others_wait(coordinator):
    """Whether another rank has stopped training to wait for this one."""
    barriers = coordinator.actions.pending_barriers
    if not barriers.watched:  # with equal shards, the helper thread does not look
        return coordinator.is_awaited()
    return barriers.awaited_barrier or barriers.is_awaited(barriers.watched)


@contextmanager
def steps_lasting(*ticks):
    """Put a :class:`StepGate` before each `training_step` of a forked fit: ``3, 1`` makes rank 0 three times slower.

    The ranks may wait for each other only at barriers. That excludes synchronous exchanges, collectives in a step, and
    the pauses of fast ranks with fixed shards.
    """
    gate, training_step = StepGate(*ticks), Strategy.training_step

    def gated(strategy, *args, **kwargs):
        gate.begin_step(strategy.global_rank, lambda: strategy.coordinator.stopped or others_wait(strategy.coordinator))
        return training_step(strategy, *args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Strategy, "training_step", gated)
        patch.setattr(queue_client, "_MOST_IN_FLIGHT", 0)  # these further claims depend on measured times
        yield


@contextmanager
def rounds_within(steps):
    """With ``period="auto"``, start rounds after the fewest steps, and let each arrive within ``steps`` steps.

    Otherwise a short fit can end during one stall of a helper thread or of another rank, with hardly any rounds.
    """
    end_step = AdaptiveRounds.end_step

    def has_arrived(exchange):
        if exchange._posted and not exchange._posted[0].decided.is_set():
            return False
        exchange._read_decision()
        return all(round_.reduction is None or round_.reduction.is_over for round_ in exchange._in_flight)

    def gated(exchange):
        if exchange._timer.steps + 1 >= steps:
            until(lambda: has_arrived(exchange) or exchange._coordinator.is_awaited())
        end_step(exchange)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AdaptiveRounds, "end_step", gated)
        patch.setattr(sync_interval, "seconds_between_rounds", lambda *_: 0)
        yield
