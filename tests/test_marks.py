"""The suite's own rules: nothing runs a second time, and marks are what a module says."""

import re
from pathlib import Path
from types import SimpleNamespace

import conftest
import pytest


class Item:
    """A collected test with the given marks, in a module that imports the names of all helpers."""

    module = SimpleNamespace(fit=None, Program=None, subprocess=None)

    def __init__(self, *marks):
        self.marks = {name: getattr(pytest.mark, name).mark for name in marks}

    def get_closest_marker(self, name):
        return self.marks.get(name)

    def iter_markers(self, name):
        return []

    def add_marker(self, marker):
        self.marks[marker.name] = marker.mark


def collected(*items):
    items = list(items)
    conftest.pytest_collection_modifyitems(SimpleNamespace(getoption=lambda _: True), items)
    return items


def test_imported_names_give_no_marks():
    assert not collected(Item())[0].marks


def test_programs_run_before_forks_and_forks_before_threads_and_none_of_them_twice():
    items = collected(Item(), Item("processes"), Item("forks"), Item("launches"))
    assert [set(item.marks) for item in items] == [
        {"launches", "processes"},
        {"forks", "processes"},
        set(),
        {"processes"},
    ]


def test_no_test_asks_for_a_second_try():
    files = Path(__file__).parent.rglob("*.py")
    assert [file.name for file in files if re.search(r"mark\.flaky", file.read_text())] == []
