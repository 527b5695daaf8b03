"""Scripts with `replicas_per_node`, under each way to start their ranks."""

import pytest
from helpers.launched_programs import Program
from helpers.waiting import LIMIT

pytestmark = [pytest.mark.launches, pytest.mark.long]

ON_ONE_DEVICE = ("--devices", 1, "--replicas-per-node", 2, "--timeout", 2 * LIMIT)


def test_popen_starts_the_ranks_once_for_two_fits_and_a_test(tmp_path):
    ended = Program((*ON_ONE_DEVICE, "--fits", 2)).run(tmp_path)
    assert ended.code == 0, ended.printed
    first, second = ended.results()
    assert first == second
    assert first["step"] == 3 * 16
    assert ended.printed.count("replicas_per_node=2: ranks 0, 1 on cpu") == 1


def test_spawn_starts_the_ranks_for_a_fit_and_for_a_test(tmp_path):
    ended = Program((*ON_ONE_DEVICE, "--start-method", "spawn")).run(tmp_path)
    assert ended.code == 0, ended.printed
    assert sorted(file.name for file in tmp_path.glob("trained_*")) == ["trained_0", "trained_1"]
    assert ended.results()[0]["accuracy"] > 0.9


def test_torchrun_starts_them_on_two_nodes(tmp_path):
    ended = Program((*ON_ONE_DEVICE, "--nodes", 2), nodes=2, lean=True).run(tmp_path)
    assert ended.code == 0, ended.printed
    assert ended.results() == ended.results()[:1] * 4
    assert "replicas_per_node=2: ranks 2, 3 on cpu" in ended.printed
