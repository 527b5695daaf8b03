"""`lightning-gossip plan` compared with measurements of `benchmarks.network`: 4 ranks on 2 cores, limited links.

The workload of a row is taken from the row without communication of the same round. Its step time is the mean over
ranks, except where no rank waits for a slow one: there a block of steps ends for all ranks at the same time.
"""

import statistics
from collections.abc import Iterator
from functools import cache

import pytest

from benchmarks import RESULTS
from benchmarks.network.schemes import ASYNCHRONOUS, DOWNPOUR, FILES, GOSSIP
from benchmarks.shared.quartiles import without_slowest
from benchmarks.shared.rows import Row, find, read
from benchmarks.shared.workloads import TASKS
from lightning_gossip.tools.plan.predict import AllReduced, Asynchronous, Downpour, Gossip, Scheme, Workload

TOLERANCE = 0.15
MLP = TASKS["mlp"].bytes // 4
SLEEPER = 64 * 64 + 64 + 64 * 10 + 10
"""Number of parameters of the model that `--straggler` trains."""
UNLIMITED = 100_000.0
"""Mbit/s of a link without a rate limit."""

OUTSIDE = {
    ("1000", "period 1, bfloat16"): (-0.24, -0.20),
    ("0", "asynchronous, period 1"): (-0.19, -0.15),
    ("0", "ddp"): (-0.16, -0.14),
}
"""Known deviations beyond the tolerance: by rate and set-up, the lowest and the highest one.

At 1,000 Mbit/s, four ranks on two cores compute for 45 of these 73 ms, and the transfer lasts 49. The emulated links
take 4 ms of a rank's processor time more than the loopback on which the model's costs were measured (`cpu_ms` less that
of no communication: 12.1 ms, the model's 8.0), and ranks that share cores reach their next partner late.

The rows without a rate limit come from a CPU that is half as fast as the one on which those costs were measured.
"""


def scheme_of(setup: str) -> Scheme:
    if setup == "ddp":
        return AllReduced()
    if setup == "downpour":
        return Downpour(DOWNPOUR["n_push"])
    if setup in ASYNCHRONOUS:
        return Asynchronous(ASYNCHRONOUS[setup]["period"])
    return Gossip(GOSSIP[setup]["period"], GOSSIP[setup].get("delay", 0), overlap=True)


def workload_of(row: Row, alone: Row) -> Workload:
    ranks, step, slowest = int(row["ranks"]), float(alone["step_ms"]), float(alone["step_max_ms"])
    if row["factor"] != "1":  # steps sleep: each rank has a core of its own
        others = without_slowest(step, slowest, ranks)
        return Workload(SLEEPER, ranks, UNLIMITED, others, straggler=slowest / others)
    return Workload(
        MLP,
        ranks,
        float(row["rate_mbit"]),
        step,
        wire_dtype=GOSSIP.get(row["setup"], {}).get("wire_dtype"),
        cores_per_rank=int(row["cores"]) / ranks,
    )


def measured() -> Iterator[tuple[Row, Row]]:
    """Yield all rows with communication, each with the row without communication of the same round."""
    for kind in ("rates", "straggler"):
        rows = read(RESULTS / FILES[kind])
        for row in rows:
            if row["setup"] not in ("none", "none again"):
                here = {name: row[name] for name in ("rate_mbit", "factor", "round")}
                (alone,) = find(rows, here | {"setup": "none"})
                yield row, alone


def planned(row: Row, alone: Row) -> float:
    """Return the planned step in ms; if no rank waits for a slow one, the mean step of the other ranks."""
    step = 1e3 * scheme_of(row["setup"]).outlook(workload_of(row, alone)).step
    if row["factor"] == "1" or row["setup"] not in ("downpour", *ASYNCHRONOUS):
        return step
    return without_slowest(step, float(alone["step_max_ms"]), int(row["ranks"]))


@cache
def deviations(cell: tuple[str, str]) -> list[float]:
    """Return the relative difference of the planned from the measured step, for each row of a rate and set-up."""
    return [
        planned(row, alone) / float(row["step_ms"]) - 1
        for row, alone in measured()
        if (row["rate_mbit"], row["setup"]) == cell
    ]


CELLS = sorted({(row["rate_mbit"], row["setup"]) for row, _ in measured()})


@pytest.mark.slow
@pytest.mark.cases("0, period 8", "0, downpour", "1000, ddp", "1000, downpour", "200, ddp", "200, downpour")
@pytest.mark.parametrize("cell", [cell for cell in CELLS if cell not in OUTSIDE], ids=lambda cell: ", ".join(cell))
def test_planned_steps_match_the_measured_ones(cell: tuple[str, str]) -> None:
    assert max(map(abs, deviations(cell))) <= TOLERANCE, deviations(cell)


@pytest.mark.parametrize("cell", OUTSIDE, ids=lambda cell: ", ".join(cell))
def test_known_deviations_stay_within_their_documented_range(cell: tuple[str, str]) -> None:
    low, high = OUTSIDE[cell]
    assert any(abs(deviation) > TOLERANCE for deviation in deviations(cell)), (
        "it is within the tolerance now: remove it from `OUTSIDE`"
    )
    assert low <= min(deviations(cell))
    assert max(deviations(cell)) <= high


@pytest.mark.long
def test_the_median_deviation_is_small() -> None:
    every = [abs(deviation) for cell in CELLS for deviation in deviations(cell)]
    assert len(every) == len(list(measured()))
    assert statistics.median(every) < 0.045
