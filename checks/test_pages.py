"""The documentation: links resolve, numbers name a source, and messages exist in the code."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from urllib.parse import unquote

import pytest
from helpers.doc_pages import FENCE, LINKED, PAGES, ROOT

from docs import measured

CODE = re.compile(r"(`+)(?:(?!`).|(?<!`)`(?!`))+?\1")
LINK = re.compile(r"\[(?:[^\[\]]|\[[^\]]*\])*\]\(\s*<?([^)\s>]+)>?\s*\)")
HEADING = re.compile(r"^#{1,6}\s+(.*?)\s*#*$", re.MULTILINE)


# Links


@cache
def anchors(file: Path) -> frozenset[str]:
    """Return the anchors of a page's headings, as the repository's website creates them."""
    found: set[str] = set()
    for heading in HEADING.findall(FENCE.sub("", file.read_text())):
        words = LINK.sub(lambda link: link[0][1:].partition("]")[0], heading)
        slug = re.sub(r"[^\w\- ]", "", words.lower()).replace(" ", "-")
        found.add(next(name for name in (slug, *(f"{slug}-{n}" for n in range(1, 99))) if name not in found))
    return frozenset(found)


def links(page: str) -> Iterator[str]:
    """Return the targets of a page's links, except external ones."""
    text = CODE.sub("", FENCE.sub("", (ROOT / page).read_text()))
    for target in LINK.findall(text):
        if not re.match(r"[a-z]+:", target):
            yield unquote(target)


def is_broken(page: str, target: str) -> bool:
    path, _, anchor = target.partition("#")
    file = (ROOT / page).parent / path if path else ROOT / page
    return not file.exists() or (bool(anchor) and (file.suffix != ".md" or anchor not in anchors(file.resolve())))


@pytest.mark.parametrize("page", LINKED)
def test_links_have_existing_targets(page: str) -> None:
    assert [target for target in links(page) if is_broken(page, target)] == []


@pytest.mark.parametrize("target", ["nowhere.md", "choose.md#nowhere", "#nowhere", "../benchmarks/results/none.csv"])
def test_broken_links_are_reported(target: str) -> None:
    assert is_broken("docs/index.md", target)


def test_links_are_found() -> None:
    assert {"./docs/choose.md", "./docs/howto/slow_links.md"} <= set(links("README.md"))


# Numbers


@pytest.mark.parametrize("page", PAGES)
def test_measured_numbers_match_the_result_rows(page: str) -> None:
    assert [str(claim) for claim in measured.claims(ROOT / page) if claim.computed() != claim.number] == []


NUMBER = re.compile(r"\**[≈~]?\d[\d.,]*(\s?(%|s|ms|MB|GB|×|x))?\**")
SETTINGS = "<!-- settings -->"


def tables(text: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the tables of a page, each with the line before it."""
    lines = FENCE.sub("", text).splitlines()
    before, table = "", list[str]()
    for line in [*lines, ""]:
        if line.startswith("|"):
            table.append(line)
            continue
        if table:
            yield before, table
            table = []
        before = line if line.strip() else before


def without_source(text: str) -> list[str]:
    """Return the numbers in a page's tables that do not name their source."""
    return [
        cell.strip()
        for before, table in tables(text)
        if before.strip() != SETTINGS
        for row in table[2:]
        for cell in re.split(r"(?<!\\)\|", row)[2:-1]
        if NUMBER.fullmatch(cell.strip())
    ]


@pytest.mark.parametrize("page", PAGES)
def test_numbers_in_tables_name_their_source(page: str) -> None:
    assert without_source((ROOT / page).read_text()) == []


@pytest.mark.parametrize("number", ["8.6", "**1,234**", "97.3 %", "0.08 s"])
def test_numbers_without_a_source_are_reported(number: str) -> None:
    table = f"| scheme | rate |\n| --- | --- |\n| gossip | {number} |\n"
    assert without_source(table) == [number]
    assert without_source(f"{SETTINGS}\n{table}") == []
    assert without_source(table.replace(number, f'{number}<!-- stalls("ddp") -->')) == []


def test_numbers_that_differ_from_the_measurement_are_corrected(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        'so 1.85<!-- stalls("ddp") -->, 3.0<!-- straggler("ddp") -->, 7,600<!-- at_98("EG-4-0.031", "updates") -->\n'
    )
    first, *others = measured.claims(page)
    assert (first.number, first.computed()) == ("1.85", "1.75")
    assert [claim.computed() for claim in others] == ["3.0", "7,600"]
    measured.write(page)
    assert page.read_text().startswith('so 1.75<!-- stalls("ddp") -->, 3.0<!--')


@pytest.mark.parametrize("source", ["stalls()", "nothing", "value('text', 'loss')", "stalls('never')", "import os"])
def test_invalid_sources_are_errors(source: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - each source has its own message
        measured.evaluate(source)


# Messages


@cache
def strings() -> tuple[str, ...]:
    """Return all strings of the package, with an ellipsis for each formatted value."""
    found = []
    for file in (ROOT / "lightning_gossip").rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.JoinedStr):
                found.append("".join(part.value if isinstance(part, ast.Constant) else "…" for part in node.values))  # type: ignore[misc]
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                found.append(re.sub(r"%[sd]", "…", node.value))
    return tuple(found)


def messages() -> list[str]:
    """Return the first column of the tables of messages."""
    cells = [
        re.split(r"(?<!\\)\|", row)[1].strip()
        for _, table in tables((ROOT / "docs" / "errors.md").read_text())
        if table[0].startswith("| message")
        for row in table[2:]
    ]
    return [
        found[2].strip() for cell in cells if "Lightning's)" not in cell for found in re.finditer(r"(`+)(.+?)\1", cell)
    ]


@pytest.mark.parametrize("message", messages())
def test_documented_messages_exist_in_the_package(message: str) -> None:
    parts = [part.strip(" ;:()") for part in message.split("…")]
    found = [text for text in strings() if all(part in text for part in parts)]
    assert found, "the package has no such message"


def test_the_reference_lists_the_environment_variables_of_the_package() -> None:
    variable = re.compile(r"LIGHTNING_GOSSIP_[A-Z_]+")
    listed = variable.findall((ROOT / "docs" / "reference.md").read_text())
    assert set(listed) == set(variable.findall(" ".join(strings())))


@pytest.mark.parametrize("method", ["begin", "_before_update", "end"])
def test_the_tour_names_the_methods_of_a_step(method: str) -> None:
    assert f"    def {method}(" in (ROOT / "lightning_gossip/exchange/steps.py").read_text()
    assert f"calls `{method}`" in (ROOT / "docs/design.md").read_text()
