"""With ``--results-dir``, no benchmark reads or writes the committed results in place of the user's."""

import argparse
import importlib
import sys
from pathlib import Path

import pytest

from benchmarks import RESULTS, ROOT
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped

pytestmark = pytest.mark.linux

COMMANDS = [
    ".".join(file.relative_to(ROOT).with_suffix("").parts)
    for file in sorted((ROOT / "benchmarks").rglob("*.py"))
    if "make_parser(__spec__" in file.read_text(encoding="utf-8") and not file.stem.endswith("rank")
]
REQUIRED = {"benchmarks.thesis.__main__": ["--plots-only"], "benchmarks.downpour.accuracy": ["iris"]}


class Parsed(Exception):
    pass


@pytest.mark.long
@pytest.mark.parametrize("command", COMMANDS)
def test_every_benchmark_moves_its_results_and_runs(command, tmp_path, monkeypatch):
    def stop(parser, *_):
        raise Parsed(parse(parser))

    parse = argparse.ArgumentParser.parse_args
    module = importlib.import_module(command)
    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", stop)
    monkeypatch.setattr(sys, "argv", [command, *REQUIRED.get(command, []), "--results-dir", str(tmp_path)])
    with pytest.raises(Parsed) as parsed:
        module.main()
    paths = [path for path in vars(parsed.value.args[0]).values() if isinstance(path, Path)]
    assert {path.is_relative_to(tmp_path) for path in paths} == {True}


def test_defaults_stay_and_a_given_path_wins(tmp_path):
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, default=RESULTS / "a.csv")
    add_results_dir(parser)
    folder, given = ["--results-dir", str(tmp_path)], ["--out", "b.csv"]
    assert parser.parse_args([]).out == RESULTS / "a.csv"
    assert parser.parse_args(folder).out == tmp_path / "a.csv"
    assert parser.parse_args(folder + given).out == parser.parse_args(given + folder).out == Path("b.csv")


def test_only_a_command_that_added_nothing_says_how_to_measure_again(tmp_path, capsys):
    report_if_all_skipped(tmp_path)
    (tmp_path / "a.csv").touch()
    report_if_all_skipped(tmp_path)
    assert not capsys.readouterr().out
    report_if_all_skipped(RESULTS / "exchange.csv")
    assert "--results-dir" in capsys.readouterr().out
