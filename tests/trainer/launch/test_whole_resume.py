"""After SIGTERM or Ctrl-C at any point, the same command again ends as an uninterrupted run does, bit for bit."""

import json

import pytest
from helpers.environments import LEAN
from helpers.launched_programs import PROGRAMS, Forked
from helpers.ports import free_port
from helpers.process_list import kill, members
from helpers.waiting import LIMIT

pytestmark = [pytest.mark.launches, pytest.mark.faults]

POINTS = {
    "first step": {"point": "step", "batches": 0},
    "first fetch": {"point": "fetch", "batches": 6},
    "fetch": {"point": "fetch", "batches": 8},
    "last fetch": {"point": "fetch", "batches": 11},
    "step": {"point": "step", "batches": 8},
    "last step": {"point": "step", "batches": 11},
    "validation": {"point": "validation", "batches": 12},
    "save": {"point": "save", "batches": 12},
    "epoch end": {"point": "epoch end", "batches": 6},
    "final validation": {"point": "validation", "batches": 18, "to": "group"},
}
"""An epoch has six batches, and the second one has the best score."""

ACCUMULATION = {"trainer": {"accumulate_grad_batches": 4}}
OWN_SHARDS = {"trainer": {"use_distributed_sampler": False}}
RUNS = {
    "kill": {},
    "Ctrl-C": {"signal": "SIGINT", "to": "group", "scheme": "local sgd, delay"},
    "accumulation": {"to": "group", "scheme": "diloco"} | ACCUMULATION,
    "accumulation, Ctrl-C": {"signal": "SIGINT", "to": "group", "scheme": "elastic, delay"} | ACCUMULATION,
    "torchdata": {"loader": "stateful", "scheme": "local sgd"},
    "max_steps": {"loader": "stateful", "trainer": {"max_epochs": -1, "max_steps": 18, "val_check_interval": 3}},
}
IN_A_STEP = {
    "workers": {"workers": 1, "to": "group"},
    "workers, Ctrl-C": {"workers": 1, "to": "group", "signal": "SIGINT", "start_method": "fork"},
    "workers, last step": {"workers": 1, "to": "group", "batches": 11},
    "torchdata's workers": {"workers": 2, "to": "group", "loader": "stateful"},
    "one rank": {"to": "rank", "start_method": "fork", "scheme": "outer step, delay"},
    "min_replicas": {"options": {"min_replicas": 1}},
    "min_replicas, Ctrl-C": {"options": {"min_replicas": 1}, "signal": "SIGINT", "to": "group"},
    "random sampler": {"loader": "weighted"},
    "random sampler, first epoch": {"loader": "weighted", "batches": 2},
    "random sampler, workers": {"loader": "weighted", "workers": 1},
    "own shards": OWN_SHARDS,
    "own generator": {"loader": "generator"} | OWN_SHARDS,
    "uneven shards": {"loader": "uneven", "batches": 10},
    "a finished shard": {"loader": "uneven", "batches": 13},
}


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


def stop_and_resume(folder, **settings):
    """Run until the signal and then to the end; return the names of the files that the first run has left."""
    code, printed = run(folder, **settings)
    raises = settings.get("signal") == "SIGINT" or settings.get("to") == "rank"  # a forked rank's exit is an error
    assert code == (1 if raises else 143), printed
    names = [path.name for path in folder.glob("saved/*.ckpt")]
    code, printed = run(folder, **settings | {"point": "", "hangs": False})
    assert code == 0, printed
    return names


def check_same_bits(folder, **settings):
    (unbroken := folder / "unbroken").mkdir()
    code, printed = run(unbroken, **settings | {"point": ""})
    assert code == 0, printed
    names = stop_and_resume(folder, **settings)
    assert [name[:12] for name in names if not name.startswith("epoch")] == ["last-signal-"]
    for rank in range(2):
        for what in ("batch", "validation", "end"):
            assert events(folder, what, rank) == events(unbroken, what, rank)


@pytest.mark.cases(
    "popen-save-kill",
    "fork-validation-torchdata",
    "popen-fetch-torchdata",
    "fork-step-accumulation",
    "popen-first step-accumulation, Ctrl-C",
)
@pytest.mark.parametrize("kind", RUNS)
@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("start_method", ["popen", "fork"])
def test_a_run_resumes_whole_after_a_signal_at_each_point(tmp_path, start_method, point, kind):
    check_same_bits(tmp_path, start_method=start_method, **POINTS[point] | RUNS[kind])


@pytest.mark.cases("workers", "random sampler")
@pytest.mark.parametrize("kind", IN_A_STEP)
def test_other_scripts_resume_whole_after_a_signal(tmp_path, kind):
    check_same_bits(tmp_path, **POINTS["step"] | IN_A_STEP[kind])


@pytest.mark.long
@pytest.mark.parametrize("start_method", ["popen", "fork"])
def test_the_last_validation_after_a_signal_needs_no_new_fork_server(tmp_path, start_method):
    """A new one would import the script again, and could miss the deadline."""
    workers = {"workers": 1, "context": "forkserver", "to": "group"}
    code, printed = run(tmp_path, start_method=start_method, **POINTS["last step"] | workers)
    assert code == 143, printed
    assert [path.name[:12] for path in tmp_path.glob("saved/last*.ckpt")] == ["last-signal-"]
    assert len(events(tmp_path, "import")) == 2, "one server for each rank"


@pytest.mark.cases("SIGTERM-4-False")
@pytest.mark.parametrize("load_balancing", [False, True])
@pytest.mark.parametrize("window", [1, 4])
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_every_sample_counts_once_under_downpour(tmp_path, name, window, load_balancing):
    options = {"reduction": "sum", "load_balancing": load_balancing}
    settings = {"scheme": "downpour", "options": options, "trainer": {"accumulate_grad_batches": window}}
    stop_and_resume(tmp_path, signal=name, to="group", point="step", batches=1, **settings)
    [end] = events(tmp_path, "end", rank=0)
    assert end["state"]["counts"] == [3.0] * 48


@pytest.mark.cases("popen-SIGTERM")
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
@pytest.mark.parametrize("start_method", ["popen", "fork"])
def test_the_same_command_resumes_from_the_only_checkpoint_after_a_missed_deadline(tmp_path, start_method, name):
    names = stop_and_resume(tmp_path, start_method=start_method, signal=name, point="fetch", batches=3, hangs=True)
    assert [name[:15] for name in names] == ["last-emergency-"]
    assert [batch["step"] for batch in events(tmp_path, "batch", rank=1)] == list(range(18))
