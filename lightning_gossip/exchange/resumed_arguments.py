"""A resumed run uses its script's arguments, and says once how they differ from those of its checkpoint."""

from collections.abc import Mapping
from typing import Any

from lightning_gossip.rules.topologies import SELECTORS

_RECORDED = (
    *("strategy", "overlap", "period", "delay", "fragments"),
    *("outer_lr", "outer_momentum", "outer_warmup", "reduction", "load_balancing", "adaptive_lr_scale"),
)
_CUSTOM = {"peers": "custom"}
"""The record of a topology that is an object, which a message cannot name."""


def recorded(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the item with which a checkpoint records ``arguments``, which include the class as ``strategy``."""
    record = {name: arguments[name] for name in _RECORDED if name in arguments}
    if "peers" in arguments:
        record |= {"peers": arguments["peers"]} if arguments["peers"] in SELECTORS else _CUSTOM
    return {"arguments": record}


def how_to_continue(stored: Mapping[str, Any], present: Mapping[str, Any], equivalents: Mapping[str, Any]) -> str:
    """Return a line with the arguments that continue the run of a checkpoint as before; empty if none differs.

    Args:
        stored: this package's entry in the checkpoint, or the state of an exchange.
        present: the arguments of the resumed run.
        equivalents: other values of these arguments, with which that run would be the same.
    """
    saved = stored.get("state", stored).get("arguments", {})
    unnamed = (*present.items(), *equivalents.items(), *_CUSTOM.items())
    other = {name: value for name, value in saved.items() if name in present and (name, value) not in unnamed}
    if not other or "strategy" in other:  # no argument makes one algorithm continue another
        return ""
    listed = ", ".join(f"{name}={value!r}" for name, value in other.items())
    return f"The checkpoint was written with other arguments. To continue as before, pass `{listed}`."
