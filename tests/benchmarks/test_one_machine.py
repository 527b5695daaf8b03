"""The benchmark of replicas on one machine measures real ranks, resumes, and starts no run that cannot fit."""

import sys
from types import SimpleNamespace

import pytest

from benchmarks.one_machine import __main__ as benchmark
from benchmarks.shared.rows import read

pytestmark = pytest.mark.linux


@pytest.mark.parametrize(("free_gb", "popen_on_64"), [(24, 0), (64, 1)])
def test_runs_are_repeated_once_each_if_they_fit(tmp_path, monkeypatch, capsys, free_gb, popen_on_64):
    def measure(replicas, start_method):
        return {"start_seconds": 1.0, "memory_gb": replicas * (0.4 if start_method == "popen" else 0.05)}

    monkeypatch.setattr(benchmark, "measure", measure)
    monkeypatch.setattr(benchmark.psutil, "virtual_memory", lambda: SimpleNamespace(available=free_gb * 1e9))
    for rounds in ("1", "3"):
        monkeypatch.setattr(sys, "argv", ["one_machine", "--rounds", rounds, "--results-dir", str(tmp_path)])
        benchmark.main()
    runs = [(row["start_method"], int(row["replicas"])) for row in read(tmp_path / "one_machine.csv")]
    assert [runs.count((method, n)) for method in ("fork", "popen") for n in (4, 16, 64)] == [3] * 5 + [popen_on_64]
    assert ("they need 25.6 GB" in capsys.readouterr().out) == (not popen_on_64)


@pytest.mark.long
@pytest.mark.launches
def test_forked_replicas_need_less_memory(monkeypatch):
    monkeypatch.setattr(benchmark.processes.signal, "signal", lambda *_: None)  # pytest keeps its handler of SIGTERM
    fork, popen = (benchmark.measure(2, method) for method in ("fork", "popen"))
    assert 0.1 < fork["memory_gb"] < popen["memory_gb"]
    assert min(fork["start_seconds"], popen["start_seconds"]) > 0
