"""No test has a hang guard of its own: all use `LIMIT` from `helpers/waiting.py`, which a slow node can scale."""

import ast
import re
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1] / "tests"
SHORTEST = 5
"""Fewer seconds than this are a polling interval, or a timeout that the test expects to expire."""
EXEMPT = "# not a hang guard"
"""Allows a literal in the same line or, as a line of its own, in the next one."""
WAITS = {"wait", "join", "result", "exception", "poll", "communicate", "timeout", "settimeout"}
HELPERS = {"until": 1, "exit_codes": 1, "await_text": 1, "fork": 2}
"""The position of the limit among the arguments of each helper."""
NAME = re.compile(r"(?i:timeout)$|^(LIMIT|PATIENCE)$")
LEAVES = (ast.Name, ast.Attribute, ast.Constant, ast.expr_context)
CLOCK = re.compile(r"time\.(monotonic|perf_counter|time)\(\)")


def name_of(node):
    """Return the last name of an expression such as ``a.b`` or ``a.b()``, or the text of a string."""
    match node:
        case ast.Call(func=function):
            return name_of(function)
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Constant(value=str(name)) | ast.arg(arg=name):
            return name
    return ""


def seconds_of(node):
    """Return the seconds of a literal number or `timedelta`, and 0 for any other expression."""
    match node:
        case ast.Constant(value=int(seconds) | float(seconds)):
            return seconds
        case ast.Call(func=ast.Name("timedelta"), keywords=[ast.keyword(unit, ast.Constant(value))]):
            return timedelta(**{unit: value}).total_seconds()
    return 0


def named_values(node):
    """Return the pairs of a name and an expression in arguments, dictionaries, assignments and command lines."""
    match node:
        case ast.keyword(str(name), value):
            return [(name, value)]
        case ast.Assign([target], value) | ast.AnnAssign(target, _, value):
            pairs = [(target, value)]
        case ast.Dict(keys, values):
            pairs = zip(keys, values, strict=True)
        case ast.arguments(args=names, defaults=values):
            pairs = zip(reversed(names), reversed(values), strict=False)
        case ast.List(items) | ast.Tuple(items) | ast.Call(args=items):
            pairs = [(flag, value) for flag, value in pairwise(items) if name_of(flag).startswith("--")]
        case _:
            pairs = []
    return [(name_of(name), value) for name, value in pairs]


def durations(node):
    """Return the expressions that ``node`` uses as a duration."""
    match node:
        case ast.Call() if name_of(node) == "timedelta":
            return [node]
        case ast.Call() if name_of(node) in HELPERS:
            return [*node.args[HELPERS[name_of(node)] :], *(k.value for k in node.keywords if k.arg == "seconds")]
        case ast.Call(args=[argument]) if name_of(node) in WAITS:
            return [argument]
        case ast.BinOp(left, ast.Add(), right) if CLOCK.fullmatch(ast.unparse(left)):
            return [right]
        case ast.Compare(ops=[*_, ast.Lt()], comparators=[*_, bound]) if CLOCK.search(ast.unparse(node)):
            return [bound]
    return [value for name, value in named_values(node) if NAME.search(name)]


def literal_limits(source):
    """Return the literal time limits in the source of a test module."""
    lines = enumerate(source.splitlines(), 1)
    exempt = {number + line.lstrip().startswith("#") for number, line in lines if EXEMPT in line}
    nodes = (node for node in ast.walk(ast.parse(source)) if not isinstance(node, LEAVES))
    found = {value for node in nodes for value in durations(node)}
    return [value for value in found if seconds_of(value) >= SHORTEST and value.lineno not in exempt]


@pytest.mark.parametrize(
    "line",
    [
        "thread.join({})",
        "run(command, timeout={})",
        "options = dict(lost_after=timedelta(minutes={}))",
        "Program(('--timeout', {}))",
        "def run(timeout={}): pass",
        "PATIENCE = {}",
        "until(is_done, {})",
        "deadline = time.monotonic() + {}",
        "assert time.monotonic() - began < {}",
    ],
)
def test_a_literal_limit_is_found(line):
    assert len(literal_limits(line.format(30))) == 1
    assert not literal_limits(line.format("LIMIT"))
    assert not literal_limits(f"{line.format(30)}  {EXEMPT}")


def test_no_test_has_a_literal_limit():
    """Scripts that run without the helpers are left out."""
    files = {*TESTS.rglob("*.py")} - {*TESTS.glob("programs/**/*.py"), *TESTS.glob("compatibility/write_*.py")}
    found = [f"{file}:{value.lineno}" for file in sorted(files) for value in literal_limits(file.read_text())]
    assert not found, f"Use a limit from helpers/waiting.py, or add `{EXEMPT}` to these lines:\n" + "\n".join(found)
