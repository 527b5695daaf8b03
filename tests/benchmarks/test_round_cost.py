"""The benchmark of a round's CPU time leaves out the steps themselves, and resumes."""

from functools import partial

import pytest

from benchmarks.round_cost import __main__ as benchmark
from benchmarks.shared.models import square_layers
from benchmarks.shared.rows import read

pytestmark = pytest.mark.linux


def test_a_round_costs_what_its_steps_do_not():
    block = {"model": "alexnet", "setup": "int4", "step_ms": "30", "compute_ms": "19"}
    rows = [block | {"cpu_ms": cpu_ms} for cpu_ms in ("20", "25", "19")]
    assert list(benchmark.lines(rows, "alexnet")) == [
        ("int4", "8.0 (0.0 to 48.0)", "5.0% (0.0% to 24.0%)", "240 (240 to 240)")
    ]


@pytest.mark.long
@pytest.mark.forks
def test_each_block_is_measured_once(tmp_path, monkeypatch):
    tiny = benchmark.Workload(partial(square_layers, 2, 4), benchmark.idle_steps, exchanges=1)
    monkeypatch.setitem(benchmark.MODELS, "tiny", tiny)
    arguments = ["--models=tiny", "--rounds=1", f"--results-dir={tmp_path}"]
    benchmark.main([*arguments, "--setups=int4"])
    benchmark.main(arguments)
    rows = read(tmp_path / "round_cost.csv")
    assert sorted(row["setup"] for row in rows) == sorted(benchmark.SETUPS)
    assert all(0 < float(row["compute_ms"]) < float(row["cpu_ms"]) for row in rows)
