"""Which cases each suite has, and in which order they run. `conftest.py` has these hooks.

Every case is standard, long or soak. Without an option, pytest runs the standard cases, as CI does. The short suite of
`make test` is a selection of them.
"""

import os
import random
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import pytest

from helpers import short_suite

DEADLINE = pytest.StashKey[float]()
COLLECTED = pytest.StashKey[dict[str, pytest.Item]]()
"""All cases of the collected files by their ids, also those that do not run."""
ON_LINUX = sys.platform == "linux"


def pytest_addoption(parser: pytest.Parser) -> None:
    for option, text in [
        ("--short", "run only the cheap cases and those that short_suite.py names"),
        ("--without-short", "run the standard cases that --short leaves out"),
        ("--long", "also run what is marked `long`"),
        ("--soak", "run what --long leaves out, in the order of $SEED"),
    ]:
        parser.addoption(option, dest="selection", action="store_const", const=option, help=text)
    parser.addoption("--examples", type=int, default=50, help="number of inputs of each property-based test")
    parser.addoption("--minutes", type=float, help="skip the cases that have not begun after this time")


@pytest.hookimpl(tryfirst=True)  # before `-k` and `-m`, which read the marks and must not change a case's suite
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the cases of the chosen suite, and sort: first those that launch programs, then forks, then threads.

    A fork copies locks but not the threads that hold them, so forks run before threads. Programs take longest; at the
    end they would leave other workers idle.
    """
    tests = defaultdict(list)
    for item in items:
        if has(item, "device"):
            item.add_marker(pytest.mark.forks)
        if has(item, "forks") or has(item, "launches"):
            item.add_marker(pytest.mark.processes)
            item.add_marker(pytest.mark.linux)
        if starts_interpreters(item):
            item.add_marker(pytest.mark.xdist_group("interpreters"))
        if has(item, "linux") and not ON_LINUX:
            item.add_marker(pytest.mark.skip(reason="needs Linux"))
        tests[item.nodeid.partition("[")[0]].append(item)
    by_name = [argument for argument in config.args if argument.endswith("]")]
    for cases in tests.values() if not by_name else ():  # a case that the command names has no others beside it
        mark_unnamed_as_long(cases)
        mark_spare_combinations_as_soak(cases)
    config.stash[COLLECTED] = {item.nodeid: item for item in items}
    selection = config.getoption("selection")
    if not by_name:
        named = {case for kind in short_suite.KINDS for case in short_suite.cases_of(kind)}
        chosen = {item for item in items if is_selected(item, selection, item.nodeid in named)}
        config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
        items[:] = [item for item in items if item in chosen]
    if selection == "--soak":
        random.Random(os.environ.get("SEED", "0")).shuffle(items)
    else:
        # the first test of the mock GPU compiles it, and the others would wait for that
        compiles = next((item for item in items if has(item, "device")), None)
        items.sort(key=lambda item: (item is not compiles, not has(item, "launches"), has(item, "device")))
    items.sort(key=lambda item: not (has(item, "launches") or has(item, "forks")))


def pytest_runtest_setup(item: pytest.Item) -> None:
    if (minutes := item.config.getoption("--minutes")) is not None:
        now = time.monotonic()
        if now > item.config.stash.setdefault(DEADLINE, now + 60 * minutes):
            pytest.skip("the time of --minutes is over")


def has(item: pytest.Item, mark: str) -> bool:
    return item.get_closest_marker(mark) is not None


def starts_interpreters(item: pytest.Item) -> bool:
    """Whether a test may start Python. One worker runs all such tests, because their imports starve each other."""
    return has(item, "launches") or (has(item, "processes") and not has(item, "forks"))


def suite_of(item: pytest.Item) -> str:
    """Return the suite of a case, unless the table of the short suite names it."""
    if has(item, "soak") or has(item, "long"):
        return "soak" if has(item, "soak") else "long"
    return "standard"


def is_selected(item: pytest.Item, option: str | None, is_named: bool) -> bool:
    """Whether a case runs with this option of the command. One that the short suite's table names is standard."""
    suite = "standard" if is_named else suite_of(item)
    if suite != "standard":
        return option == f"--{suite}"
    if option in ("--short", "--without-short"):
        is_short = is_named or short_suite.is_cheap(item)
        return is_short == (option == "--short")
    return option != "--soak"


def mark_unnamed_as_long(cases: list[Any]) -> None:
    """Apply the mark `cases` to all cases of one test."""
    if (mark := cases[0].get_closest_marker("cases")) is None:
        return
    test, ids = cases[0].nodeid.partition("[")[0], [case.callspec.id for case in cases]
    if not has(cases[0], "processes") and not has(cases[0], "slow"):
        raise pytest.UsageError(
            f"{test} starts no process and is not `slow`, so all its cases run. Remove the mark `cases`."
        )
    if unknown := [name for name in mark.args if name not in ids]:
        raise pytest.UsageError(f"{test} has no case {unknown[0]!r}. Its cases are {ids}.")
    for case in cases:
        if case.callspec.id not in mark.args:
            case.add_marker(pytest.mark.long)


def mark_spare_combinations_as_soak(cases: list[Any]) -> None:
    """Of the long cases of one test with processes, keep enough that each value of each parameter runs once."""
    if not has(cases[0], "processes") or not hasattr(cases[0], "callspec"):
        return
    spare = [case for case in cases if suite_of(case) == "long"]
    missing = values_of(spare) - values_of(case for case in cases if suite_of(case) == "standard")
    while missing:
        best = max(spare, key=lambda case: len(values_of([case]) & missing))
        spare.remove(best)
        missing -= values_of([best])
    for case in spare:
        case.add_marker(pytest.mark.soak)


def values_of(cases: Iterable[Any]) -> set[tuple[int, str]]:
    """Return the rows of the `parametrize` marks that these cases use, as the number of the mark and the row's id."""
    return {value for case in cases for value in enumerate(case.callspec._idlist)}
