"""The suite's own rules: nothing runs a second time, marks are what a module says, and no case is hidden."""

import pytest
from helpers import short_suite, suites

COMBINED = """
@pytest.mark.forks
@pytest.mark.cases({named})
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("scheme", ["a", "b", "c"])
def test(scheme, size): pass
"""


@pytest.fixture
def collect(pytester):
    """Return a function that collects a module under the hooks of `suites.py`, and returns the names of its cases."""

    def collect(source, *options):
        pytester.makeini("[pytest]\nfilterwarnings = ignore::pytest.PytestUnknownMarkWarning")
        pytester.makepyfile(test_it=f"import pytest\n{source}")
        found = pytester.inline_run("--collect-only", "--disable-plugin-autoload", *options, plugins=[suites])
        return [item.name for call in found.getcalls("pytest_collection_finish") for item in call.session.items]

    return collect


def test_imported_names_give_no_marks(collect):
    assert collect("fit = Program = subprocess = None\ndef test(): pass", "-m", "not processes") == ["test"]


def test_programs_run_before_forks_and_forks_before_threads_and_none_of_them_twice(collect):
    marks = ["slow", "processes", "forks", "launches"]
    source = "\n".join(f"@pytest.mark.{mark}\ndef test_{mark}(): pass" for mark in marks)
    assert collect(source) == ["test_launches", "test_forks", "test_slow", "test_processes"]
    assert collect(source, "-m", "not processes") == ["test_slow"]


def test_the_tests_that_may_start_interpreters_share_one_worker(collect):
    marks = ["device", "forks", "launches", "processes", "slow"]
    source = "\n".join(f"@pytest.mark.{mark}\ndef test_{mark}(): pass" for mark in marks)
    source += "\n@pytest.mark.forks\n@pytest.mark.launches\ndef test_both(): pass"
    assert collect(source, "-m", "xdist_group") == ["test_launches", "test_both", "test_processes"]


@pytest.mark.parametrize("on_linux", [True, False])
def test_what_needs_linux_is_skipped_elsewhere(collect, monkeypatch, on_linux):
    monkeypatch.setattr(suites, "ON_LINUX", on_linux)
    marks = ["device", "forks", "launches", "linux", "processes"]
    source = "\n".join(f"@pytest.mark.{mark}\ndef test_{mark}(): pass" for mark in marks)
    assert sorted(collect(source, "-m", "skip")) == ([] if on_linux else [f"test_{mark}" for mark in marks[:-1]])


def test_all_cases_run_unless_some_are_named(collect):
    assert len(collect(COMBINED.replace("@pytest.mark.cases({named})", ""))) == 6
    assert collect(COMBINED.format(named="'b-2', 'c-2'")) == ["test[b-2]", "test[c-2]"]


def test_long_runs_each_value_once_and_soak_runs_the_rest(collect):
    source = COMBINED.format(named="'b-2'")
    assert collect(source, "--long") == ["test[a-1]", "test[b-2]", "test[c-1]"]
    assert sorted(collect(source, "--soak")) == ["test[a-2]", "test[b-1]", "test[c-2]"]


def test_long_runs_every_case_of_a_slow_test_without_processes(collect):
    source = COMBINED.format(named="'b-2'").replace("forks", "slow")
    assert (collect(source), len(collect(source, "--long"))) == (["test[b-2]"], 6)


@pytest.mark.parametrize(
    ("mark", "seconds", "suite"),
    [
        ("faults", None, "--short"),
        ("faults", 0.9, "--short"),
        ("faults", 1.0, "--without-short"),
        ("slow", None, "--without-short"),
        ("slow", 0.9, "--short"),
        ("forks", None, "--without-short"),
        ("launches", None, "--without-short"),
        ("forks", 0.5, "--without-short"),
        ("forks", 0.01, "--short"),
        ("device", 0.01, "--without-short"),
    ],
)
def test_a_standard_case_runs_either_with_the_short_suite_or_without_it(collect, monkeypatch, mark, seconds, suite):
    monkeypatch.setattr(short_suite, "durations", lambda: {} if seconds is None else {"test_it.py::test": seconds})
    source = f"@pytest.mark.{mark}\ndef test(): pass"
    assert [option for option in ("--short", "--without-short") if collect(source, option)] == [suite]
    assert collect(source) == collect(source, "--long") == ["test"]


def test_the_table_moves_a_case_of_any_suite_into_the_short_one(collect, monkeypatch):
    monkeypatch.setattr(short_suite, "cases_of", lambda kind: [f"test_it.py::test[{id}]" for id in ("a-1", "b-2")])
    source = COMBINED.format(named="'b-2', 'c-2'")
    assert collect(source, "--short") == ["test[a-1]", "test[b-2]"]
    assert collect(source, "--without-short") == ["test[c-2]"]
    assert sorted(collect(source, "--soak")) == ["test[a-2]", "test[b-1]", "test[c-1]"]


def test_a_case_that_the_command_names_runs_whatever_its_suite(collect):
    assert collect(COMBINED.format(named="'b-2'"), "test_it.py::test[a-2]") == ["test[a-2]"]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (COMBINED.format(named="'b-3'"), "has no case 'b-3'"),
        (COMBINED.format(named="'b-2'").replace("forks", "faults"), "starts no process"),
    ],
    ids=["unknown", "without processes"],
)
def test_wrong_names_of_cases_end_the_run(collect, capsys, source, message):
    collect(source)
    assert message in capsys.readouterr().err


def test_pytest_ends_a_test_that_hangs(pytestconfig):
    assert pytestconfig._env_timeout == pytestconfig.option.timeout is not None
