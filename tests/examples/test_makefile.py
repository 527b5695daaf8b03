"""What a new user sees of the Makefile."""

import os
import re
import shlex
import shutil
import subprocess

import pytest
from helpers.doc_pages import ROOT
from helpers.waiting import LIMIT

pytestmark = [pytest.mark.linux, pytest.mark.skipif(not shutil.which("make"), reason="needs make")]


def make(*arguments):
    environment = {"PATH": os.environ["PATH"]}  # a `make` that runs these tests passes on its own variables
    return subprocess.run(
        ["make", *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, check=True, timeout=LIMIT
    ).stdout


def test_help_describes_every_target():
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert set(re.findall(r"^  ([a-z-]+) +\w", make("help"), re.MULTILINE)) == set(targets)


@pytest.mark.parametrize("python", ["", "false"], ids=["none found", "another version"])
def test_the_newest_tests_say_that_they_need_their_python(tmp_path, python):
    with pytest.raises(subprocess.CalledProcessError) as failure:
        make("test-newest", f"PYTHON={python}", f"NEWEST={tmp_path / 'venv'}")
    assert "needs Python 3.15" in failure.value.stderr
    assert not (tmp_path / "venv").exists()


def test_the_demo_shows_the_progress_of_its_installation():
    [install] = re.findall(r".*pip install.*", make("--dry-run", "--always-make", "demo", "PYTHON=python3"))
    assert "--quiet" not in install


@pytest.mark.parametrize(
    ("target", "extra"),
    [("demo", "demo"), ("demo-faults", "demo"), ("thesis", "thesis"), ("benchmark", "thesis"), ("test", "dev")],
)
def test_a_target_installs_only_what_it_needs(target, extra):
    commands = make("--dry-run", "--always-make", target, "PYTHON=python3")
    assert re.findall(r"pip install --editable '\.\[(.*)\]'", commands) == [extra]


@pytest.mark.parametrize(
    ("variables", "options"),
    [
        ([], ["logs/results"]),
        (["RESULTS_DIR=a b", "DATA_DIR=c d", "ARGS=--seeds 3"], ["a b", "--data-dir", "c d", "--seeds", "3"]),
    ],
)
def test_the_benchmark_gets_its_options(monkeypatch, variables, options):
    monkeypatch.setenv("MAKEFLAGS", "ARGS=--long")  # as under `make coverage ARGS=--long`
    [given] = re.findall(r"-m benchmarks.from_scratch.two_nodes(.*)", make("--dry-run", "benchmark", *variables))
    assert shlex.split(given) == ["--results-dir", *options]
