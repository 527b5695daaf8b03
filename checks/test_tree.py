"""Rules for the source files that neither ruff nor import-linter can state."""

import ast
import re
import tomllib
from pathlib import Path

from helpers.imports import PACKAGE, ROOT, imports_in, is_module, sources

import lightning_gossip
from lightning_gossip.formats.modules import _FORMER

OTHER_TEST_FOLDERS = {"benchmarks", "compatibility", "examples", "gpu", "helpers", "libraries", "programs", "scripts"}
"""The folders of ``tests/`` that mirror no folder of the package."""


def test_strings_name_only_these_modules_of_other_layers() -> None:
    """import-linter does not see `import_module("…")` or `python -m …`."""
    named = {
        (module.split(".")[1], node.value.split(".")[1])
        for module, source in sources().items()
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and is_module(node.value)
    }
    others = {(layer, other) for layer, other in named if layer != other}
    assert others == {("membership", "coordination"), ("membership", "transport")}


def test_the_package_imports_no_old_path() -> None:
    """These paths have no files, so import-linter does not know them. A new file there would be hidden."""
    assert not {f"{PACKAGE}.{path}" for path in _FORMER} & {name.removesuffix(".__init__") for name in sources()}
    old = tuple(f"{PACKAGE}.{path}." for path in _FORMER)
    names = ((module, name) for module, source in sources().items() for name in imports_in(source))
    assert [f"{module} imports {name}" for module, name in names if f"{name}.".startswith(old)] == []


def folders_in(root: Path) -> set[str]:
    """Return the names of the folders directly below ``root`` that contain Python files."""
    return {file.relative_to(root).parts[0] for file in root.glob("*/**/*.py")}


def test_the_folders_of_the_tests_mirror_the_package() -> None:
    assert folders_in(ROOT / "tests") == folders_in(ROOT / PACKAGE) | OTHER_TEST_FOLDERS


def test_each_package_names_the_folders_of_its_tests() -> None:
    for file in sorted((ROOT / PACKAGE).rglob("__init__.py")):
        docstring = ast.get_docstring(ast.parse(file.read_bytes())) or ""
        folders = re.findall(r"``(tests/[\w/]*)``", docstring.partition("\nTests: ")[2])
        assert folders, f"The docstring of {file} must end with a line such as: Tests: ``tests/rules/``."
        for folder in folders:
            assert any((ROOT / folder).glob("test_*.py")), f"{file} names {folder}, which has no tests."


def test_no_test_file_imports_another() -> None:
    """What several test files need belongs in a helper."""
    files = sorted((ROOT / "tests").rglob("*.py"))
    tests = {file.stem for file in files if file.name.startswith("test_")}
    found = {
        f"{file.relative_to(ROOT)} imports {part}"
        for file in files
        for name in imports_in(file.read_text())
        for part in tests.intersection(name.split("."))
    }
    assert sorted(found) == []


def test_every_place_names_the_same_version() -> None:
    version = lightning_gossip.__version__
    with (ROOT / "pyproject.toml").open("rb") as file:
        assert tomllib.load(file)["project"]["version"] == version
    assert re.search(r"^version: (\S+)$", (ROOT / "CITATION.cff").read_text(), re.MULTILINE)[1] == version  # type: ignore[index]
    released = re.findall(r"^## \[(\d\S*)\] - (\d{4}-\d\d-\d\d)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert released[0][0] == version
    assert f"date-released: {released[0][1]}" in (ROOT / "CITATION.cff").read_text()
