"""Documented arguments are those of the signatures: in docstrings, and in the tables of docs/reference.md."""

import ast
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Unpack, get_type_hints

import pytest
from helpers.doc_pages import ROOT
from helpers.waiting import LIMIT

import lightning_gossip
from lightning_gossip.loops.replicas import LoopOptions, Replicas
from lightning_gossip.trainer.options import CommonOptions

PYDOCLINT = Path(sys.prefix) / "pydoclint" / "bin" / "pydoclint"
"""Where `make lint` installs it."""

STRATEGIES = {
    "elastic gossip": ["ElasticGossip"],
    "gossiping SGD": ["Gossip"],
    "Gossip": ["ElasticGossip", "Gossip"],
    "LocalSGD": ["LocalSGD"],
    "DiLoCo": ["DiLoCo"],
    "LocalSGD and DiLoCo": ["LocalSGD", "DiLoCo"],
    "Downpour": ["Downpour"],
    "All strategies": ["ElasticGossip", "Gossip", "LocalSGD", "DiLoCo", "Downpour"],
}
"""The strategies by the headings of the tables, and by their names in the column "of"."""


def documented(docstring: str | None, section: str = "Args") -> list[str]:
    """Return the names in a section of a docstring whose indentation has been removed."""
    found = re.search(rf"^{section}:\n((?: .*\n?)+)", docstring or "", re.MULTILINE)
    entries = re.findall(r"^ {4}(\*{0,2}\w+(?:, \w+)*):", found[1], re.MULTILINE) if found else []
    return [name.lstrip("*") for entry in entries for name in entry.split(", ")]


def unknown_arguments(path: Path) -> list[str]:
    """Return the documented arguments that pydoclint does not find in their signatures.

    Its rule DOC103 also reports undocumented arguments, and reads ``rank, store:`` as one name. Both are allowed here,
    and pydoclint has no option for either.
    """
    done = subprocess.run([PYDOCLINT, path], capture_output=True, text=True, timeout=LIMIT, cwd=ROOT)
    printed = done.stdout + done.stderr
    assert done.returncode == 0 or " DOC" in printed, printed
    assert not re.search(r"DOC00\d", printed), printed  # a docstring that it cannot parse
    found = []
    for owner, report in re.findall(r"DOC103: \w+ `(.+?)`(.*)", printed):
        undocumented, _, unknown = report.partition("Arguments in the docstring but not in the function signature:")
        taken = re.findall(r"(\w+):", undocumented.partition("but not in the docstring:")[2])
        found += [f"{owner}({name})" for name in re.findall(r"\w+", unknown) if name not in taken]
    return found


def unknown_fields(source: str) -> Iterator[str]:
    """Yield the same for classes without ``__init__``, such as dataclasses, whose arguments pydoclint does not read."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ClassDef):
            methods = {part.name: part for part in node.body if isinstance(part, ast.FunctionDef)}
            names = {part.target.id for part in node.body if isinstance(part, ast.AnnAssign)}
            if "__new__" in methods:
                names = {each.arg for each in ast.walk(methods["__new__"].args) if isinstance(each, ast.arg)}
            if names and "__init__" not in methods:
                yield from (f"{node.name}({name})" for name in documented(ast.get_docstring(node)) if name not in names)


def test_docstrings_name_only_arguments_that_exist():
    package = ROOT / "lightning_gossip"
    assert unknown_arguments(package) == []
    assert [name for file in package.rglob("*.py") for name in unknown_fields(file.read_text(encoding="utf-8"))] == []


def test_an_argument_that_does_not_exist_is_reported(tmp_path):
    docstring = '''
    """A link.

    Args:
        rank, store: the first line,
            timeout: and the second.
    """
'''
    source = f"class Link:{docstring}    def __init__(self, rank: int, size: int): ...\n"
    source += f"def link(rank: int):{docstring}class Place:{docstring}    rank: int\n"
    (file := tmp_path / "link.py").write_text(source)
    assert [*unknown_arguments(file), *unknown_fields(source)] == [
        "Link.__init__(store)",
        "link(store)",
        "Place(store)",
    ]


@pytest.mark.parametrize("name", STRATEGIES["All strategies"])
def test_each_argument_of_a_strategy_is_described_once(name):
    strategy = getattr(lightning_gossip, f"{name}Strategy")
    arguments = list(inspect.signature(strategy).parameters)
    common = [name for name in documented(inspect.getdoc(CommonOptions)) if name in arguments]
    assert sorted(documented(inspect.getdoc(strategy)) + common) == sorted(arguments)


def test_type_checkers_see_the_options_of_the_loops():
    parameters = inspect.signature(Replicas).parameters.values()
    keywords = [parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY]
    hints = get_type_hints(Replicas.__init__)
    assert get_type_hints(LoopOptions) == {name: hints[name] for name in keywords}
    assert sorted(documented(inspect.getdoc(lightning_gossip.Gossip), "Keyword Args")) == sorted(keywords)
    for loop in (lightning_gossip.Gossip, lightning_gossip.LocalSGD, lightning_gossip.DiLoCo):
        assert get_type_hints(loop.__init__)["options"] == Unpack[LoopOptions]


def table() -> Iterator[tuple[str, str, str | None]]:
    """Yield the strategy, the name and the default of each argument in the tables; None for a default left out."""
    page = (ROOT / "docs" / "reference.md").read_text(encoding="utf-8")
    for section in page.partition("\n## Metrics")[0].split("\n### ")[1:]:
        heading, *lines = section.splitlines()
        head, _, *rows = (line.split("|")[1:-2] for line in lines if line.startswith("|"))
        for row in rows:
            cells = {key.strip(): cell.strip().replace("`", "") for key, cell in zip(head, row, strict=True)}
            owner = cells.get("of", "both")
            names, defaults = cells["argument"].split(", "), cells["default"].split(", ")
            for strategy in STRATEGIES[heading if owner == "both" else owner]:
                for name, default in zip(names, defaults if any(defaults) else [None] * len(names), strict=True):
                    yield strategy, name, default


def value_of(text: str) -> object:
    if duration := re.fullmatch(r"(\d+) (seconds|minutes)", text):
        return timedelta(**{duration[2]: int(duration[1])})
    return ast.literal_eval(text)


@pytest.mark.parametrize("name", STRATEGIES["All strategies"])
def test_the_table_has_the_arguments_and_defaults_of_a_strategy(name):
    signature = inspect.signature(getattr(lightning_gossip, f"{name}Strategy"))
    defaults = {key: value.default for key, value in signature.parameters.items() if key != "ddp"}
    rows = [(argument, default) for strategy, argument, default in table() if strategy == name]
    assert sorted(argument for argument, _ in rows) == sorted(defaults)
    stated = {argument: value_of(default) for argument, default in rows if default is not None}
    assert stated == {argument: defaults[argument] for argument in stated}
