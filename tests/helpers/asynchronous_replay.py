"""An independent numpy replay of asynchronous gossip, based on the recorded exchanges."""

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from lightning_gossip.exchange.asynchronous.exchange import Applied

Update = Callable[[np.ndarray, int, int], np.ndarray]
"""The update of a rank's optimizer, given its parameters, the rank and its step."""


def replay(
    start: Mapping[int, np.ndarray],
    steps: Mapping[int, int],
    records: Mapping[int, Sequence[Applied]],
    update: Update,
    weight: Callable[[int], float],
    rounding: Callable[[np.ndarray], np.ndarray] = lambda x: x,
) -> dict[int, np.ndarray]:
    """Return each rank's parameters after its last step and the exchanges that it applied after that step.

    A rank's step is replayed as soon as the snapshots that it applies exist, so the result does not depend on the order
    in which the ranks ran.

    Args:
        start: by rank, the parameters before the first step.
        steps: by rank, the number of steps.
        records: by rank, the exchanges that it applied.
        update: the optimizers' update.
        weight: the factor for the summed difference, given the number of peers.
        rounding: the rounding of a snapshot, applied on both sides.
    """
    theta = {rank: value.copy() for rank, value in start.items()}
    at = {rank: [theta[rank].copy()] for rank in start}  # by version
    due = {rank: {record.version: record for record in applied} for rank, applied in records.items()}
    step = dict.fromkeys(start, 0)

    def has_next(rank: int) -> bool:
        record = due[rank].get(len(at[rank]))
        return step[rank] < steps[rank] or (record is not None and record.between)

    while any(has_next(rank) for rank in start):
        moved = False
        for rank in start:
            while has_next(rank):
                record = due[rank].get(len(at[rank]))
                if record is not None and any(len(at[k]) <= version for k, version in record.others):
                    break
                if record is None or not record.between:
                    step[rank] += 1
                    theta[rank] = theta[rank] + update(theta[rank], rank, step[rank])
                if record is not None:
                    own = rounding(at[rank][record.own])
                    difference = sum(own - rounding(at[k][version]) for k, version in record.others)
                    theta[rank] = theta[rank] - weight(len(record.others)) * difference
                at[rank].append(theta[rank].copy())
                moved = True
        assert moved, "the records contradict one another"
    return theta
