"""Ray Train on three nodes. Ray asks cloud metadata addresses, so it runs only in namespaces without a route out."""

import json
import os
import sys
import tempfile
from importlib.util import find_spec
from itertools import pairwise

import pytest
import ray_nodes
from helpers.doc_pages import ROOT
from helpers.environments import LEAN
from helpers.network_nodes import Machines
from helpers.waiting import LIMIT, until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.forks,
    pytest.mark.launches,
    pytest.mark.faults,
    pytest.mark.skipif(not find_spec("ray"), reason="needs the extra `ray`"),
]


@pytest.fixture(scope="module")
def drive(tmp_path_factory):
    """Start Ray, and provide a function that runs the program on its head."""
    folder = tmp_path_factory.mktemp("ray")
    with tempfile.TemporaryDirectory() as short, Machines(3, folder) as machines:
        variables = LEAN | ray_nodes.variables(short)
        variables["PYTHONPATH"] = os.pathsep.join([str(ROOT), LEAN["PYTHONPATH"]])

        def start(machine, *arguments):
            def become():
                for descriptor in (1, 2):
                    os.dup2(sys.stdout.fileno(), descriptor)
                os.execve(sys.executable, [sys.executable, *map(str, arguments)], variables)

            assert "default" not in machines.run(machine, "ip route; ip -6 route")
            return machines.fork(machine, become, host_name=machines.address(machine))

        for k in range(3):
            node = start(k, *ray_nodes.node_arguments(machines.address(k), machines.address(0)))
            until(lambda: (folder / f"printed_{k}").exists() and ray_nodes.STARTED in node.printed(), LIMIT, 0.2)  # noqa: B023

        def drive(*arguments):
            driver = start(0, ROOT / "tests/programs/on_ray.py", *arguments)
            assert machines.exit_codes([driver], 3 * LIMIT) == [0], driver.printed()

        yield drive


def run_on_ray(drive, folder, case):
    """Return the numbers of each rank's steps, the metrics of Ray's last report, and rank 0's longest pause."""
    drive(folder, case)
    assert len({(folder / f"result_{k}").read_text() for k in range(3)}) == 1
    rows = [[row.split() for row in (folder / f"steps_{k}").read_text().splitlines()] for k in range(3)]
    pause = max(float(b[0]) - float(a[0]) for a, b in pairwise(rows[0]))
    return [[int(row[1]) for row in own] for own in rows], json.loads((folder / "metrics").read_text()), pause


def test_a_strategy_trains_in_a_trial_of_tune_on_ray_data(drive, tmp_path):
    steps, metrics, _ = run_on_ray(drive, tmp_path, "tune")
    assert steps == [list(range(60))] * 3
    assert metrics["step"] == 60
    assert float((tmp_path / "result_0").read_text()) == 8 * 60 * 2  # the mean of what the ranks add


def test_without_min_replicas_all_resume_from_the_last_report(drive, tmp_path, record_property):
    steps, metrics, pause = run_on_ray(drive, tmp_path, "restart")
    record_property("pause", pause)
    assert steps[0][-40:] == list(range(20, 60))
    assert (steps[0].count(0), steps[0].count(20), metrics["step"]) == (1, 2, 60)
    assert float((tmp_path / "result_0").read_text()) == 8 * 60 * 2


@pytest.mark.parametrize("moment", ["step", "report"])
def test_with_min_replicas_the_others_train_on_and_reports_resume(drive, tmp_path, moment, record_property):
    steps, metrics, pause = run_on_ray(drive, tmp_path, moment)
    record_property("pause", pause)
    assert (tmp_path / "killed").exists()
    assert steps[0] == steps[2] == list(range(len(steps[0])))
    assert len(steps[1]) < len(steps[0]) == steps[1][-1] + 1 == metrics["step"]
