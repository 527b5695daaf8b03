"""The arguments with which a checkpoint was probably written, where it does not record them."""

from collections.abc import Mapping
from typing import Any

Defaults = dict[str, tuple[Any, Any]]
"""By argument: today's default, and the earlier one."""

_GOSSIP: Defaults = {"overlap": (False, True)}
_LOCAL_SGD = _GOSSIP | {"period": (8, 32)}
_DILOCO = _GOSSIP | {"outer_lr": (0.4, 0.7), "outer_momentum": (0.7, 0.9)}
_DOWNPOUR: Defaults = {"reduction": ("mean", "sum")}
_UP_TO_0_14: Defaults = {"peers": ("hierarchical", "matching")}
_DILOCO_UP_TO_0_3: Defaults = {"period": (15, 100), "wire_dtype": ("int4", None), "outer_warmup": (300, 0)}

_ADVICE = (
    "The checkpoint was written by a release with other defaults. If your script relied on them, pass `{}` to continue"
    " as before."
)


def arguments_of(stored: Mapping[str, Any], present: Mapping[str, Any], advice: str) -> tuple[Mapping[str, Any], str]:
    """Return the arguments of the run that saved ``stored``, and the advice to pass them.

    Without a record, the script is assumed to be unchanged: where it now has today's default, it had the earlier one.

    Args:
        stored: this package's entry in a checkpoint or a replica file, or the state of an exchange.
        present: the arguments of the run that continues.
        advice: the text for recorded arguments, with ``{}`` in place of their list.
    """
    state = stored.get("state", stored)
    if "arguments" in state:
        return _assumed(_UP_TO_0_14, present) | state["arguments"], advice
    assumed = _assumed(_changed_defaults(state, present) | _UP_TO_0_14, present)
    return assumed | ({"load_balancing": True} if stored.get("dealing") else {}), _ADVICE


def predates_lr_scale(stored: Mapping[str, Any]) -> bool:
    """Whether ``stored`` is of 0.12 or earlier, which did not scale the steps of adaptive optimizers."""
    return "adaptive_lr_scale" not in stored.get("state", stored).get("arguments", {})


def _assumed(defaults: Defaults, present: Mapping[str, Any]) -> dict[str, Any]:
    return {name: earlier for name, (today, earlier) in defaults.items() if present.get(name) == today}


def _changed_defaults(state: Mapping[str, Any], present: Mapping[str, Any]) -> Defaults:
    if "reduction" in present:
        return _DOWNPOUR
    if "fragments" not in present:
        return _GOSSIP
    if "outer_momentum" not in present:
        return _LOCAL_SGD
    began_with_0_3 = "in_flight" in state and state.get("earlier_defaults", True)
    return _DILOCO | _DILOCO_UP_TO_0_3 if began_with_0_3 and _sets_rounds(present) else _DILOCO


def _sets_rounds(present: Mapping[str, Any]) -> bool:
    """Whether a script for DiLoCo names one of these arguments. If it did not, 0.3 already had today's values."""
    timing = present["period"], present["delay"], present["fragments"]
    return timing != (15, 0, 1) or present["wire_dtype"] not in ("int4", None)
