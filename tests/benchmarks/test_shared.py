"""benchmarks/shared: stored result rows, options with lists, and monitoring of rank processes."""

import argparse
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
import torch
from helpers.waiting import LIMIT, until

from benchmarks import ROOT
from benchmarks.shared.machine import COMMIT, cpu
from benchmarks.shared.options import at_least, csv_file, listed, one_of
from benchmarks.shared.ranks import Ranks, environment, run_ranks, watch
from benchmarks.shared.rows import append, find, read, rounds_missing, without_origin, write
from lightning_gossip import __version__

pytestmark = pytest.mark.processes

FORK = """
import os, sys, time
from benchmarks.shared.ranks import run_ranks
def rank():
    with open(f"{sys.argv[1]}/{os.environ['RANK']}", "w") as file:
        print(os.environ["LOCAL_RANK"], os.environ["WORLD_SIZE"], os.environ["MASTER_ADDR"], file=file)
    if sys.argv[2] == "fail" and os.environ["RANK"] == "1":
        sys.exit(3)
    if sys.argv[2] == "hang":
        time.sleep(600)
run_ranks(2, rank, seconds=3.0)
"""


def test_rows_are_read_as_they_were_written(tmp_path: Path) -> None:
    file = tmp_path / "new" / "rows.csv"
    assert read(file) == []
    append(file, [{"setup": "a, b", "round": 0, "ms": 1.23456}])
    append(file, [{"setup": "c", "round": 1, "ms": None}], digits=2)
    assert list(map(without_origin, read(file))) == [
        {"setup": "a, b", "round": "0", "ms": "1.235"},
        {"setup": "c", "round": "1", "ms": ""},
    ]
    assert find(read(file), {"setup": "a, b", "ms": 1.235}) == read(file)[:1]
    origin = "'version', 'torch', 'cpu', 'commit'"
    with pytest.raises(ValueError, match=rf"columns \['setup', 'round', 'ms', {origin}\], not \['other', {origin}\]"):
        append(file, [{"other": 1}])


def test_a_file_is_written_atomically_and_its_comment_is_skipped(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    write(file, ["x"], [{"x": 0.1 + 0.2}])
    assert read(file) == [{"x": "0.30000000000000004"}]
    write(file, ["x"], [{"x": 2.0}], digits=3, comment="two cores")
    append(file, [{"x": 3.0}])
    assert file.read_text().startswith("# two cores\nx,version,torch,cpu,commit\n2,,,,\n3,")
    assert read(file)[1:] == [
        {"x": "3", "version": __version__, "torch": torch.__version__, "cpu": cpu(), "commit": COMMIT}
    ]
    assert [path.name for path in tmp_path.iterdir()] == ["rows.csv"]


def test_a_round_without_all_its_blocks_is_missing() -> None:
    rows = [{"setup": name, "round": round_} for name, round_ in (("a", "0"), ("b", "0"), ("a", "1"))]
    assert rounds_missing(rows, ["a", "b"], 3) == [1, 2]
    assert rounds_missing(rows, (name for name in "a"), 3) == [2]


@pytest.mark.parametrize(
    ("convert", "text", "message"),
    [
        (listed(at_least(2)), "2,1", "must be at least 2, got 1"),
        (listed(at_least(2)), "2,x", "'x' is no whole number"),
        (listed(one_of(["mlp", "convnet"])), "mlp,cnn", "'cnn' is none of mlp, convnet"),
        (csv_file, ".", "'.' is a folder, and rows go to one file: rows.csv"),
        (listed(float), "1,", "could not convert string to float: ''"),
    ],
)
def test_invalid_lists_are_refused(convert: Callable[[str], list[object]], text: str, message: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match=message):
        convert(text)


def test_environment_of_ranks_on_two_nodes() -> None:
    third = environment(rank=2, sizes=(2, 3), address="10.0.0.1", port=29500)
    assert [third[name] for name in ("RANK", "LOCAL_RANK", "GROUP_RANK", "LOCAL_WORLD_SIZE")] == ["2", "0", "1", "3"]


@pytest.mark.long
@pytest.mark.parametrize(("how", "message"), [("fail", "rank 1 ended with exit code 3"), ("hang", "within 3 s")])
@pytest.mark.linux
def test_errors_name_forked_ranks_that_fail_or_hang(tmp_path: Path, how: str, message: str) -> None:
    command = [sys.executable, "-c", FORK, str(tmp_path), how]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=LIMIT)
    assert ran.returncode == 1
    assert message in ran.stderr.splitlines()[-1]
    assert [(tmp_path / f"{rank}").read_text() for rank in range(2)] == ["0 2 127.0.0.1\n", "1 2 127.0.0.1\n"]


@pytest.mark.long
@pytest.mark.linux
def test_forked_ranks_end_without_an_error(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", FORK, str(tmp_path), "end"], cwd=ROOT, check=True, timeout=LIMIT)
    assert len(list(tmp_path.iterdir())) == 2


@pytest.mark.linux
def test_functions_and_commands_get_their_places(tmp_path: Path) -> None:
    places = run_ranks(4, lambda: os.environ["GROUP_RANK"] + os.environ["LOCAL_RANK"], LIMIT, nodes=2)
    run_ranks(4, ["sh", "-c", "touch $GROUP_RANK$LOCAL_RANK"], LIMIT, nodes=2, cwd=tmp_path)
    assert places == sorted(path.name for path in tmp_path.iterdir()) == ["00", "01", "10", "11"]


@pytest.mark.linux
def test_closing_ends_the_store_and_the_children_of_ranks() -> None:
    with Ranks(1) as ranks:
        ranks.start_store()
        ranks.start(0, ["sh", "-c", "sleep 600 & wait"])
        until(lambda: len(ranks.descendants()) == 3)
        started = {process.pid for process in ranks.descendants()}
    until(lambda: not started & {p.pid for p in psutil.process_iter(["status"]) if p.info["status"] != "zombie"})


def test_other_ranks_get_time_to_end_after_a_failure() -> None:
    codes: list[list[int | None]] = [[None, None], [None, 1], [None, 1], [-15, 1]]
    with pytest.raises(RuntimeError, match="rank 1 ended with exit code 1"):
        watch(lambda: codes.pop(0), seconds=60)
    assert codes == [], "it waited for rank 0"
