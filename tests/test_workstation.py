"""Scripts train on a machine with several cores for each rank. All other tests give a rank one thread."""

import os
import re

import pytest
from helpers.doc_pages import python_blocks
from helpers.launched_programs import PROGRAMS, Executed
from helpers.workstation import EIGHT_CORES, WORKSTATION, run_on_workstation, run_script

pytestmark = pytest.mark.launches


def threads_of(folder, *arguments):
    """Run a scenario of `wide_layer.py`, and return the threads of its ranks by call and rank."""
    script = (PROGRAMS / "wide_layer.py").read_text()
    return threads_in(run_on_workstation(folder, script, *arguments, forks="popen" not in arguments), folder)


def threads_in(ended, folder):
    assert ended.code == 0, ended.printed
    return {file.name.removeprefix("threads_"): int(file.read_text()) for file in folder.glob("threads_*")}


@pytest.mark.parametrize("start_method", ["fork", "popen"])
@pytest.mark.parametrize("strategy", ["elastic", "pull", "downpour"])
def test_ranks_train_with_the_threads_that_lightning_gives_them(tmp_path, strategy, start_method):
    threads = threads_of(tmp_path, "twice", strategy, start_method)
    assert threads == {"fit_0": 4, "fit_1": 4, "test_0": 4, "test_1": 4}


@pytest.mark.faults
@pytest.mark.parametrize("start_method", ["fork", "popen"])
def test_a_restarted_rank_trains_with_its_threads(tmp_path, start_method):
    assert threads_of(tmp_path, "restart", start_method) == {"fit_0": 4, "fit_1": 4}
    assert (tmp_path / "killed").exists()


def test_forked_ranks_have_one_thread_if_openmp_cannot_pause(tmp_path):
    assert threads_of(tmp_path, "without_pause") == {"fit_0": 1, "fit_1": 1, "test_0": 1, "test_1": 1}


@pytest.mark.cases("unchanged")
@pytest.mark.parametrize("threads", ["one", "unchanged"])
def test_a_forked_process_forks_ranks_with_one_thread(tmp_path, threads):
    assert threads_of(tmp_path, "in_a_fork", threads) == {"fit_0": 1, "fit_1": 1}


@pytest.mark.long
def test_forked_ranks_may_use_the_openmp_of_scikit_learn(tmp_path):
    """It computes with its own copy if it is imported before torch."""
    pytest.importorskip("sklearn")
    script = "import sklearn.cluster\n" + EIGHT_CORES + (PROGRAMS / "wide_layer.py").read_text()
    environment = WORKSTATION | {"WITH_EXTRAS": "1", "OMP_NUM_THREADS": "4"}
    ended = run_script(tmp_path, script, ("clustering",), environment, Executed)
    assert threads_in(ended, tmp_path).keys() == {"fit_0", "fit_1"}


def test_fabric_forks_ranks_with_their_threads(tmp_path):
    assert threads_of(tmp_path, "fabric") == {"fit_0": 4, "fit_1": 4}


def readme_script():
    return next(block for block in python_blocks("README.md") if "LightningModule" in block)


def assert_weights_are_near_one(ended):
    assert ended.code == 0, ended.printed
    weights = re.findall(r"\d\.\d*", ended.printed.rpartition("tensor(")[2].partition("]]")[0])
    assert list(map(float, weights)) == pytest.approx([1] * 8, abs=0.01)


def test_the_script_of_the_readme(tmp_path):
    assert_weights_are_near_one(run_on_workstation(tmp_path, readme_script()))


def test_the_script_of_the_readme_without_any_setting_of_the_tests(tmp_path):
    """`tests/README.md` lists these settings. The script gets only what a login has, and the way to the package."""
    kept = ("PATH", "HOME", "LANG", "LD_LIBRARY_PATH", "PYTHONPATH")
    environment = {name: os.environ[name] for name in kept if name in os.environ}
    ended = run_script(tmp_path, readme_script(), (), environment, Executed)
    assert_weights_are_near_one(ended)
    assert "Traceback" not in ended.printed
    assert not re.search(r"lightning_gossip/\S+: \w*Warning", ended.printed), ended.printed


@pytest.mark.parametrize("with_ddp", [True, False])
def test_the_guide_for_one_machine_with_a_layer_of_100_000_weights(tmp_path, with_ddp):
    pytest.importorskip("sklearn")
    event_files = pytest.importorskip("lightning_gossip.tools.event_files")
    script = python_blocks("docs/howto/one_machine.md")[0]
    changes = {
        "nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)": "nn.Linear(64, 1600), nn.ReLU(), nn.Linear(1600, 10)",
        "replicas_per_node=8": "replicas_per_node=4",  # with two threads each
        "chunk(8)": "chunk(4)",
        "batch_size=16": "batch_size=8",
        "range(3)": "range(1)",
        "lr=0.2": "lr=0.02",
        "max_epochs=12": "max_epochs=2",
        "devices=8": "devices=4",
        "(1, 8)": "(1,)",
    }
    if with_ddp:  # Lightning's own fork leaves a temporary folder
        changes |= {"import torch\n": "import tempfile\nimport torch\ntempfile.tempdir = '.'\n"}
    else:  # and only it needs the limit on threads
        changes |= {"torch.set_num_threads(1)": "", 'train("ddp", strategy="ddp_fork", devices=4)': ""}
    for old, new in changes.items():
        assert old in script
        script = script.replace(old, new)
    ended = run_on_workstation(tmp_path, script, extras=True)
    assert ended.code == 0, ended.printed
    for name in ("ring_1", "exponential_1"):
        accuracies = event_files.read_run(tmp_path / "logs" / "sweep" / name / "version_0").last("val_accuracy")
        assert len(accuracies) == 4
        assert accuracies.min() > 0.4  # a replica that knows only its own shard has at most 0.3
