"""Pickled strategies and loggers. Some libraries store the Trainer's arguments among a checkpoint's hyperparameters.

Today's pickle names the class by its public name, and has no other object of this package than the script has passed.
Up to 0.11, it had all attributes: up to 0.2 the settings were among them, and later in a scheme and in options.
"""

import zlib
from collections.abc import Collection, Mapping
from importlib import import_module
from typing import Any

from lightning_gossip.formats import NUMBERED, format_of
from lightning_gossip.formats.arguments import from_unnumbered
from lightning_gossip.formats.modules import Remains
from lightning_gossip.rules.topologies import SELECTORS

State = dict[str, Any]

_PACKAGE = __name__.partition(".")[0]
_OF_THE_TRAINER = (
    *("_accelerator", "_checkpoint_io", "_precision_plugin", "_parallel_devices", "cluster_environment"),
    *("_layer_sync", "_num_nodes", "_lightning_module", "_model"),
)
_REBUILT = ("scheme", "options", "checkpoints", "_last", "_launcher")


class FormerMethods:
    """The methods of a strategy that a stored launcher refers to. Unpickling looks them up, and nothing calls them."""

    _report_child: Any = None


def reduced(thing: object) -> tuple[Any, ...]:
    """Return the value for ``thing.__reduce__``."""
    kind = type(thing)
    is_public = kind.__module__.startswith(f"{_PACKAGE}.") and hasattr(import_module(_PACKAGE), kind.__name__)
    return create, (kind.__name__ if is_public else kind,), thing.__getstate__()


def create(kind: str | type) -> object:
    """Return an object without state, of a class or its public name. Pickles name this function, so it must stay."""
    return object.__new__(getattr(import_module(_PACKAGE), kind) if isinstance(kind, str) else kind)


def logger_state(state: Mapping[str, Any]) -> State:
    """Return the state of a pickled logger in today's format.

    Raises:
        NewerFormat: if a later release has pickled it.
    """
    if format_of(state, "The pickled logger") >= 1:
        return dict(state)
    kept = {name: value for name, value in state.items() if not isinstance(value, Remains)}
    if len(kept.get("_key", "").split()) != 3:  # up to 0.9, it had no words for the line of the script
        folder = tuple(state[name] for name in ("_root_dir", "_name", "_version", "_start_time"))
        kept["_key"] = " ".join([f"{zlib.crc32(repr(folder).encode()):x}/1"] * 3)
    return {"_first_of_host": False, "_writer_of": None} | kept | NUMBERED


def strategy_state(state: Mapping[str, Any], accepted: Collection[str]) -> State:
    """Return the state of a pickled strategy in today's format; ``accepted`` names its constructor's arguments.

    Raises:
        NewerFormat: if a later release has pickled it.
    """
    number = format_of(state, "The pickled strategy")
    result = _from_unnumbered(state, accepted) if number < 1 else dict(state)
    if number < 2:  # it has only the arguments that the script has passed, so it needs the defaults of its time
        is_diloco = "fragments" in accepted and "outer_lr" in accepted
        defaults = {"adaptive_lr_scale": 1} | ({"outer_lr": 0.7, "outer_momentum": 0.5} if is_diloco else {})
        result["arguments"] = defaults | result["arguments"]
    if number < 3 and "peers" in accepted:
        result["arguments"] = {"peers": "matching"} | result["arguments"]
    return result | NUMBERED


def _from_unnumbered(state: Mapping[str, Any], accepted: Collection[str]) -> State:
    if "scheme" in state:
        settings = vars(state["options"]) | vars(state["scheme"]) | {name: state[name] for name in _REBUILT[:2]}
        attributes = {name: value for name, value in state.items() if name not in _REBUILT}
        last, saved = vars(state["_last"]), vars(state["checkpoints"])["saved"]
    else:
        settings = {name: state[f"_{name}"] for name in ("timeout", "process_group_backend", "start_method")} | dict(
            state
        )
        attributes = {name: state[name] for name in _OF_THE_TRAINER}
        last, saved = {"step": state["_last_step"]}, state["_saved"]
    arguments = from_unnumbered(_arguments(settings))
    return {
        "arguments": {name: value for name, value in arguments.items() if name in accepted}
        | dict(settings.get("ddp", {})),
        "attributes": attributes,
        "outcome": {
            name: last[name] for name in ("step", "members", "lost", "joined", "built", "distance") if name in last
        },
        "changes": [],
        "saved": saved,
        "has_launcher": state["_launcher"] is not None,
    }


def _arguments(settings: State) -> State:
    """Return the values of the constructor's arguments by name, among other values."""
    described = settings.get("_arguments", {})
    arguments = {"overlap": True, "reduction": "sum"} | described | settings
    arguments.pop("ddp", None)
    if (outer := settings.get("outer")) is not None:
        arguments |= {
            "outer_lr": outer.lr,
            "outer_momentum": outer.momentum,
            "outer_warmup": getattr(outer, "warmup", 0),
        }
    if settings.get("chooses_code"):
        arguments["wire_dtype"] = "auto"
    if "schedule" in settings:
        arguments |= vars(settings["schedule"])
        name = described.get("peers") or settings["_peers_argument"]
        if name in SELECTORS:
            arguments["peers"] = name
    return arguments
