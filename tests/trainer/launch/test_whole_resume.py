"""After `kill PID` at any point and a resume, a run has done all that an uninterrupted run does."""

import json
from pathlib import Path

import pytest
import torch
from helpers.environments import LEAN
from helpers.launched_programs import PROGRAMS, Forked
from helpers.ports import free_port
from helpers.process_list import kill, members
from helpers.waiting import LIMIT

pytestmark = [pytest.mark.launches, pytest.mark.faults]

POINTS = {
    "first fetch": {"point": "fetch", "step": 6},
    "fetch": {"point": "fetch", "step": 8},
    "last fetch": {"point": "fetch", "step": 11},
    "step": {"point": "step", "step": 8},
    "last step": {"point": "step", "step": 11},
    "validation": {"point": "validation", "step": 12},
    "save": {"point": "save", "step": 12},
    "final validation": {"point": "validation", "step": 18},
}
"""An epoch has six steps, and the second one has the best score."""


def run(folder, **settings):
    """Run `programs/signalled.py`, and return its exit code and its output."""
    printed = folder / "printed.txt"
    command = [str(PROGRAMS / "signalled.py"), str(folder), json.dumps(settings)]
    process = Forked(command, LEAN | {"MASTER_PORT": str(free_port())}, str(printed))
    try:
        code = process.wait(LIMIT)
    finally:
        kill(members(process.pid))
        process.wait(LIMIT)
    return code, printed.read_text()


def events(folder, what, rank=None):
    everything = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [event for event in everything if event["what"] == what and rank in (None, event["rank"])]


def stop(folder, **settings):
    """Run until the signal, and return the path of the emergency checkpoint."""
    code, printed = run(folder, **settings)
    assert code == 143, printed
    [path] = folder.glob("saved/emergency-*")
    return path


def check_resume(folder, path, **settings):
    code, printed = run(folder, ckpt_path=str(path), **settings | {"point": ""})
    assert code == 0, printed
    batches = events(folder, "batch")
    for epoch in range(3):
        seen = {sample for batch in batches if batch["epoch"] == epoch for sample in batch["samples"]}
        assert len(seen) == 48, f"epoch {epoch} has missed samples"
    for rank in range(2):
        assert [event["step"] for event in events(folder, "validation", rank)] == [6, 12, 18]
        [end] = events(folder, "end", rank)
        assert (end["step"], end["schedulers"]) == (18, [3, 3])
        assert Path(end["best"]).name == "epoch=1-step=12.ckpt"
        assert torch.load(end["best"], weights_only=True)["global_step"] == 12


@pytest.mark.cases("popen-save-plain", "fork-validation-stateful", "popen-last fetch-stateful")
@pytest.mark.parametrize("loader", ["plain", "stateful"])
@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("start_method", ["popen", "fork"])
def test_a_run_resumes_whole_after_a_signal_at_each_point(tmp_path, start_method, point, loader):
    settings = POINTS[point] | {"start_method": start_method, "stateful": loader == "stateful"}
    check_resume(tmp_path, stop(tmp_path, **settings), **settings)


@pytest.mark.cases("fork-stateful")
@pytest.mark.parametrize("loader", ["plain", "stateful"])
@pytest.mark.parametrize("start_method", ["popen", "fork"])
def test_a_slow_loader_is_interrupted_unless_it_records_its_position(tmp_path, start_method, loader):
    settings = {"start_method": start_method, "stateful": loader == "stateful"}
    path = stop(tmp_path, point="fetch", step=8, slow=[0], ahead=8, **settings)
    trained = len(events(tmp_path, "batch", rank=0))
    check_resume(tmp_path, path, **settings)
    assert trained == (9 if loader == "stateful" else 8)


def test_a_rank_begins_no_step_while_another_one_saves(tmp_path):
    path = stop(tmp_path, point="fetch", step=6, slow=[0, 1])
    trained = len(events(tmp_path, "batch", rank=1))
    check_resume(tmp_path, path)
    assert trained == 6


@pytest.mark.cases("local sgd")
@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"scheme": "local sgd", "point": "step", "step": 8, "ahead": 9}, id="local sgd"),
        pytest.param({"scheme": "diloco, delay", "point": "step", "step": 6, "ahead": 7}, id="diloco"),
        pytest.param({"scheme": "diloco", "point": "fetch", "step": 0, "ahead": 1, "slow": [0]}, id="first step"),
    ],
)
def test_a_rank_that_is_ahead_does_not_replace_the_checkpoint(tmp_path, settings):
    check_resume(tmp_path, stop(tmp_path, **settings), **settings)
