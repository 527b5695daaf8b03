"""The benchmark of nodes with several ranks counts what a ring must send, and compares blocks of the same round."""

import pytest

from benchmarks.nodes import __main__ as benchmark
from benchmarks.nodes import one_node, step_times
from benchmarks.nodes.setups import sizes_of
from benchmarks.shared.namespaces import NetworkUnavailable, check_requirements
from benchmarks.shared.rows import read

pytestmark = pytest.mark.linux


@pytest.fixture
def namespaces():
    try:
        check_requirements()
    except NetworkUnavailable as error:
        pytest.skip(str(error))


@pytest.mark.parametrize("layout", ["4", "4+0", "4x2", "4+"])
def test_a_layout_has_two_nodes_with_ranks(layout):
    with pytest.raises(ValueError, match="as in 4\\+4"):
        sizes_of(layout)


def test_step_times_are_compared_within_a_round():
    times = {"none": (50, 60), "ddp": (300, 400), "local-sgd": (100, 100)}
    rows = [
        {"layout": "4+4", "rate_mbit": "100", "sleep_ms": "50", "setup": setup, "round": str(round_), "step_ms": ms}
        for setup, blocks in times.items()
        for round_, ms in enumerate(blocks)
    ]
    *_, local_sgd = step_times.lines(rows)
    assert local_sgd[-3:] == ("100 (100 to 100)", "3.50 (3.00 to 4.00)", "360 (320 to 400)")


@pytest.mark.long
@pytest.mark.forks
def test_traffic_is_counted_between_nodes_that_share_no_memory(tmp_path, namespaces):
    arguments = ["--parts=traffic", f"--results-dir={tmp_path}"]
    benchmark.main([*arguments, "--layouts=2+1", "--setups=ddp"])
    benchmark.main([*arguments, "--layouts=2+1", "--setups=ddp"])
    benchmark.main([*arguments, "--layouts=1+1", "--setups=gossip"])
    ring, pair = (float(row["step"]) for row in read(tmp_path / "nodes_traffic.csv"))
    assert (ring, pair) == pytest.approx((4 / 3, 1), rel=0.05)


@pytest.mark.long
@pytest.mark.forks
def test_each_block_is_timed_once_for_each_package(tmp_path, monkeypatch, namespaces):
    monkeypatch.setattr(step_times, "SETUPS", ("none", "local-sgd"))
    small = ["--step-layout=1+1", "--rate=1000", "--sleep-ms=0", "--model-mb=1", "--rounds=1"]
    for package in "aab":
        benchmark.main(["--parts=steps,round", f"--package={package}", f"--results-dir={tmp_path}", *small])
    for name, part in (("steps", step_times), ("round", one_node)):
        blocks = [(row["package"], row["setup"]) for row in read(tmp_path / f"nodes_{name}.csv")]
        assert sorted(blocks) == sorted((package, setup) for package in "ab" for setup in part.SETUPS)
