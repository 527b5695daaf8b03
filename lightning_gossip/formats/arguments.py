"""The arguments of a strategy, as releases up to 0.11 have listed them in LightningCLI's ``config.yaml`` or pickled.

Such a list has every argument with the default of its time, so it continues its run as it began.
"""

from argparse import SUPPRESS
from collections.abc import Mapping
from inspect import Parameter
from typing import Any

REMOVED = (Parameter("dealt", Parameter.KEYWORD_ONLY, default=SUPPRESS, annotation=bool | None),)
"""LightningCLI refuses a file with a key that the constructor lacks. It neither passes nor saves this default."""

_IN_EVERY_LIST = {"dealt", "epoch_ends", "lost_after", "precision_plugin"}


def migrated(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's arguments for such a list. Any others stay as they are, so the constructor checks them."""
    return from_unnumbered(arguments) if arguments.keys() >= _IN_EVERY_LIST else dict(arguments)


def from_unnumbered(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's arguments for those of a release up to 0.11."""
    result = dict(arguments)
    dealt = result.pop("dealt", None)
    result["load_balancing"] = bool(dealt or result.get("load_balancing"))
    fits = result.get("delay", 0) < 15 and result.get("fragments", 1) <= 15
    meaning_of_none = {"reduction": "sum", "outer_warmup": 300, "period": 15 if fits else 100}
    return result | {name: value for name, value in meaning_of_none.items() if result.get(name, value) is None}
