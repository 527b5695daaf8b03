"""Scripts with several Trainers, of which some use popen and others fork."""

import pytest
from helpers.environments import LEAN
from helpers.launched_programs import PROGRAMS, Forked
from helpers.workstation import run_script

pytestmark = pytest.mark.launches


def sweep(folder, *fits):
    """Return the ended script, and the name and the result of each fit that has finished."""
    ended = run_script(folder, (PROGRAMS / "sweep.py").read_text(), fits, LEAN, Forked)
    return ended, [line.split() for line in (folder / "fits").read_text().splitlines()]


@pytest.mark.parametrize("fits", ["ddp fork", "popen fork", "fork ddp", "fork popen"])
def test_the_error_names_both_start_methods(tmp_path, fits):
    first, second = fits.split()
    ended, finished = sweep(tmp_path, first, second)
    assert ended.code != 0
    errors = [line for line in ended.printed.splitlines() if "RuntimeError: `start_method='fork'`" in line]
    assert errors, ended.printed
    assert all("`start_method='popen'`" in error for error in errors)
    assert "possibly by another run" not in ended.printed
    assert [name for name, _ in finished] == [first]
    if second == "popen":
        assert "rank 1 failed before the ranks were connected" in ended.printed


@pytest.mark.cases("fork_once")
@pytest.mark.parametrize("first", ["fork_once", "fork_with_own_port"])
def test_popen_follows_a_forked_fit_whose_port_it_does_not_need(tmp_path, first):
    ended, finished = sweep(tmp_path, first, "popen")
    assert ended.code == 0, ended.printed
    assert finished[-1][0] == "popen"


@pytest.mark.cases("fork")
@pytest.mark.parametrize("fit", ["fork", "fork_with_own_port"])
def test_a_baseline_on_one_rank_does_not_change_a_forked_fit(tmp_path, fit):
    ended, finished = sweep(tmp_path, fit, "ddp_alone", fit)
    assert ended.code == 0, ended.printed
    before, _, after = finished
    assert after == before
