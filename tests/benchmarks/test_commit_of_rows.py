"""The commit that result rows record."""

import shutil
import subprocess

import pytest
from helpers.waiting import LIMIT

from benchmarks.shared import machine
from benchmarks.shared.rows import append, read


@pytest.mark.processes
@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_changed_code_marks_the_commit_and_new_results_do_not(tmp_path):
    def git(*arguments):
        settings = "-c user.name=a -c user.email=a@example.org -c commit.gpgsign=false".split()
        return subprocess.check_output(["git", *settings, *arguments], cwd=tmp_path, text=True, timeout=LIMIT)

    git("init")
    assert machine.commit_of(tmp_path) == "unknown"
    git("commit", "--allow-empty", "--no-verify", "--message=first")
    commit = git("rev-parse", "HEAD")[:8]
    append(tmp_path / "benchmarks" / "suite" / "rows.csv", [{"x": 1}])
    assert machine.commit_of(tmp_path) == commit
    assert machine.commit_of(tmp_path / "benchmarks") == "unknown"  # as for an sdist within another repository
    (tmp_path / "benchmarks" / "suite" / "new.py").touch()
    assert machine.commit_of(tmp_path) == f"{commit}-dirty"


def test_earlier_rows_get_no_commit(tmp_path):
    (file := tmp_path / "rows.csv").write_text("x,version,torch,cpu\n1,0.9.0,2.14,Xeon\n")
    append(file, [{"x": 2}])
    assert [(row["cpu"], row["commit"]) for row in read(file)] == [("Xeon", ""), (machine.cpu(), machine.COMMIT)]
