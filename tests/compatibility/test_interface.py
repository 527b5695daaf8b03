"""The public interface contains everything that ``interface.json`` records; it may grow."""

from __future__ import annotations

import ast
import inspect
import json
from collections.abc import Iterator
from typing import Any

import pytest
from public_interface import (
    EVERY_STRATEGY,
    FILE,
    STRATEGIES,
    commands,
    constructed,
    find,
    members_of,
    registered,
    signature,
)

import lightning_gossip

RECORDED: dict[str, Any] = json.loads(FILE.read_text())


def named(name: str) -> Any:
    if name == "ReplicaCallback":
        pytest.importorskip("transformers")
    return find(name if "." in name else f"lightning_gossip.{name}")


# -- signatures -----------------------------------------------------------------------------------------------------


def refusals(old: str, new: str) -> Iterator[str]:
    """Yield the reasons why calls that fit the signature ``old`` fail, or change their meaning, with ``new``."""
    was, now = parsed(old), parsed(new)
    in_order = positional(was.args)
    if not now.args.vararg and positional(now.args)[: len(in_order)] != in_order:
        yield f"it began with {', '.join(in_order)}"
    before, after = arguments(was.args), arguments(now.args)
    for name, (default, accepted) in before.items():
        if name not in after:
            yield from () if now.args.kwarg else (f"`{name}` is gone",)
        elif default and after[name][0] != default:
            yield f"`{name}` was {default} by default"
        elif refused := (accepted or {"anything"}) - (after[name][1] or accepted or {"anything"}):
            yield f"`{name}` could be {', '.join(sorted(refused))}"
    yield from (f"`{name}` has no default" for name in after.keys() - before.keys() if not after[name][0])
    if (was.args.vararg and not now.args.vararg) or (was.args.kwarg and not now.args.kwarg):
        yield "it took any further arguments"
    returned = kinds(was.returns)
    if returned - {"None"} and not kinds(now.returns) <= returned:
        yield f"it returned {' or '.join(sorted(returned))}"


def parsed(signature: str) -> ast.FunctionDef:
    [function] = ast.parse(f"def function{signature}: ...").body
    assert isinstance(function, ast.FunctionDef)
    return function


def positional(given: ast.arguments) -> list[str]:
    return [each.arg for each in [*given.posonlyargs, *given.args]]


def arguments(given: ast.arguments) -> dict[str, tuple[str, set[str]]]:
    """Return each argument's default, or "", and what it accepts."""
    ordered = [*given.posonlyargs, *given.args]
    values = [*[None] * (len(ordered) - len(given.defaults)), *given.defaults, *given.kw_defaults]
    every = zip([*ordered, *given.kwonlyargs], values, strict=True)
    return {each.arg: (ast.unparse(value) if value else "", kinds(each.annotation)) for each, value in every}


def kinds(annotation: ast.expr | None) -> set[str]:
    """Return the types that an annotation allows, and each literal; an empty set if it allows anything."""
    if isinstance(annotation, ast.BinOp):
        return kinds(annotation.left) | kinds(annotation.right)
    text = "Any" if annotation is None else ast.unparse(annotation)
    if isinstance(annotation, ast.Subscript) and text.startswith("Literal["):
        values = annotation.slice.elts if isinstance(annotation.slice, ast.Tuple) else [annotation.slice]
        return set(map(ast.unparse, values))
    return set() if text == "Any" else {RENAMED.get(text, text)}


RENAMED = {"SeatLost": "DeclaredLost"}
"""Classes that have another name now. The old name is an alias."""


OLD = "(period: int = 1, peers: str | Peers = 'ring', *, how: Any, ends: Literal['all', 'first'] = 'all') -> int"


@pytest.mark.parametrize(
    "new",
    [
        OLD,
        OLD.replace("*, how: Any", "more: int = 2, *, how: Any = 0, last: str = ''"),
        "(*arguments, **named) -> int",
        OLD.replace("int = 1", "int | None = 1").replace("str | Peers", "Any").replace("['all'", "['all', 'last'"),
    ],
)
def test_a_signature_may_grow(new: str) -> None:
    assert list(refusals(OLD, new)) == []


@pytest.mark.parametrize(
    ("new", "refusal"),
    [
        (OLD.replace("int = 1", "int = 2"), "`period` was 1 by default"),
        (OLD.replace("int = 1", "str = 1"), "`period` could be int"),
        (OLD.replace(" | Peers", ""), "`peers` could be Peers"),
        (OLD.replace("'all', ", ""), "`ends` could be 'all'"),
        (OLD.replace("Any", "str"), "`how` could be anything"),
        (OLD.replace("-> int", "-> str"), "it returned int"),
        (OLD.replace("period", "every"), "`period` is gone"),
        (OLD.replace("(period", "(first: int = 0, period"), "it began with period, peers"),
        (OLD.replace("*, ", "").replace("(", "(*, ", 1), "it began with period, peers"),
        (OLD.replace("*,", "*, new: int,"), "`new` has no default"),
    ],
)
def test_incompatible_signatures_are_reported(new: str, refusal: str) -> None:
    assert refusal in refusals(OLD, new)


def test_all_recorded_names_exist() -> None:
    assert set(RECORDED["names"]) <= set(lightning_gossip.__all__)


@pytest.mark.parametrize("name", RECORDED["callables"])
def test_callables_accept_the_recorded_arguments(name: str) -> None:
    assert list(refusals(RECORDED["callables"][name], signature(named(name)))) == []


# -- members --------------------------------------------------------------------------------------------------------


def lost_members(group: str, recorded: dict[str, str]) -> Iterator[str]:
    for name in STRATEGIES if group == EVERY_STRATEGY else (group,):
        kind = named(name)
        made = kind() if name in STRATEGIES else kind
        for member, was in recorded.items():
            now = inspect.getattr_static(made, member, None)
            if now is None and was == "read" and hasattr(made, member):
                continue  # an argument, looked up by its name
            if now is None and member not in vars(made):
                yield f"{name}.{member} is gone"
            elif callable(now) != (was != "read"):
                yield f"{name}.{member} was {'read' if was == 'read' else 'called'}"
            elif callable(now):
                yield from (f"{name}.{member}: {refusal}" for refusal in refusals(was, signature(now)))


@pytest.mark.parametrize("group", RECORDED["members"])
def test_documented_members_accept_the_recorded_arguments(group: str) -> None:
    assert list(lost_members(group, RECORDED["members"][group])) == []


@pytest.mark.parametrize("group", RECORDED["undocumented members"])
def test_undocumented_members_accept_the_recorded_arguments(group: str) -> None:
    """Users' subclasses may need them. To remove one on purpose, delete its entry in the file in the same commit."""
    assert list(lost_members(group, RECORDED["undocumented members"][group])) == []


@pytest.mark.parametrize("name", [*(name for name in lightning_gossip.__all__ if name[0].isupper()), "ReplicaCallback"])
def test_the_annotations_of_public_classes_resolve_at_run_time(name: str) -> None:
    """A release records them, also those of members that no release has had yet."""
    named(name)  # skips without its extra
    assert all(text == "read" or parsed(text) for text in members_of(name).values())


# -- paths, names, commands and metadata ----------------------------------------------------------------------------


@pytest.mark.parametrize("path", RECORDED["paths"])
def test_recorded_import_paths_work(path: str) -> None:
    assert find(path) is getattr(lightning_gossip, path.rpartition(".")[2], find(path))


def test_commands_accept_the_recorded_arguments() -> None:
    now = commands()
    for command, recorded in RECORDED["commands"].items():
        assert now[command].items() >= recorded.items()
        added = now[command].keys() - recorded.keys()
        assert not [name for name in added if now[command][name].startswith("required")]


@pytest.mark.linux  # some of them fork
def test_registered_strategy_names_are_unchanged() -> None:
    assert registered().items() >= RECORDED["strategies"].items()


@pytest.mark.parametrize(
    "construction",
    [pytest.param(each, marks=[pytest.mark.linux] * ("'fork'" in each)) for each in RECORDED["hyperparameters"]],
)
def test_strategies_have_the_recorded_hyperparameters(construction: str) -> None:
    """A run's ``metadata.json`` contains them."""
    now = json.loads(json.dumps(constructed(construction).hyperparameters))
    recorded = RECORDED["hyperparameters"][construction]
    assert {name: now.get(name, "is gone") for name in recorded} == recorded
    assert [type(now[name]) for name in recorded] == [type(value) for value in recorded.values()]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("value", [True, False])
@pytest.mark.parametrize("name", STRATEGIES)
def test_dealt_is_another_name_for_load_balancing(name: str, value: bool) -> None:
    kind = named(name)
    for strategy in (kind(dealt=value), kind(load_balancing=value), kind(dealt=value, load_balancing=value)):
        assert strategy.load_balancing is strategy.dealt is strategy.hyperparameters["dealt"] is value
    with pytest.raises(ValueError, match="`dealt` is another name for `load_balancing`"):
        kind(dealt=value, load_balancing=not value)
