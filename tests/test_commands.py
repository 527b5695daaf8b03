"""The commands in the documentation have arguments that their programs accept."""

import argparse
import re
import runpy
import shlex
from pathlib import Path
from typing import Any

import pytest
from helpers.doc_pages import FENCE, LINKED, ROOT

from lightning_gossip.__main__ import main

COMMAND = re.compile(r"^\s*(?:python (-m benchmarks\.\S+|examples/\S+)|(lightning-gossip))\b(.*?)(?: +#.*| *&)?$")
VARIABLE = re.compile(r"\$\w+")


class Accepted(BaseException):
    """A program's arguments are valid."""


def commands() -> list[tuple[str, ...]]:
    """Return each program of this project that a code block starts, and its arguments."""
    found = {}
    for page in LINKED:
        for block in FENCE.finditer((ROOT / page).read_text()):
            for command in filter(None, map(COMMAND.match, block["body"].splitlines())):
                program, own, arguments = command.groups()
                if "  " not in arguments:  # else a description follows, not arguments
                    expanded = VARIABLE.sub("1", arguments)  # valid as a number and as a name
                    given = shlex.split(expanded.translate({ord("["): "", ord("]"): ""}))
                    found[command[0]] = (program or own, *given)
    return list(found.values())


def run(program: str) -> None:
    if program == "lightning-gossip":
        main()
    elif program.startswith("-m "):
        runpy.run_module(program.removeprefix("-m "), run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(str(ROOT / program), run_name="__main__")


@pytest.mark.filterwarnings("ignore:.*found in sys.modules after import")  # other tests import the benchmarks
@pytest.mark.parametrize(
    "command",
    [pytest.param(each, marks=[pytest.mark.linux] * ("benchmarks.thesis" in each[0])) for each in commands()],
    ids=" ".join,
)
def test_a_documented_command_has_valid_arguments(
    command: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, *arguments = command
    parse = argparse.ArgumentParser.parse_args

    def accept(parser: argparse.ArgumentParser, *args: Any) -> None:
        parse(parser, *args)
        raise Accepted

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", accept)
    monkeypatch.setattr("sys.argv", [program, *arguments])
    monkeypatch.syspath_prepend(str(ROOT / "examples"))
    monkeypatch.chdir(tmp_path)
    with pytest.raises((Accepted, SystemExit)) as ended:
        run(program)
    if isinstance(ended.value, SystemExit):
        assert "--help" in arguments, f"{program} refuses {arguments}"
