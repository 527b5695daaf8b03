"""The values that earlier releases have logged."""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    import pandas as pd


def at_common_steps(tables: list[pd.DataFrame]) -> list[pd.DataFrame]:
    """Return the ranks' results of validations, with one ``step`` for each validation.

    Up to 0.5, ranks with uneven data shards logged one validation at different steps. It gets the largest of them.
    """
    if len(set(map(len, tables))) != 1:
        return tables
    steps = np.array([table["step"] for table in tables])
    are_apart = (steps.max(axis=0)[:-1] < steps.min(axis=0)[1:]).all()
    return [table.assign(step=steps.max(axis=0)) for table in tables] if are_apart else tables


def fit_record(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the record of a fit's start with all of today's keys, and ``records_end``.

    Up to 0.12, it named neither the run nor the size of DDP's gradients, and no record marked the fit's end.
    """
    return {"run": None, "all_reduced": None, "records_end": "run" in record, **record}


def strategy_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the recorded arguments of a strategy, and those that 0.12 lacked with the values that it had in effect."""
    if "evaluate" not in arguments:  # not one of this package
        return dict(arguments)
    of_downpour = {"outer_lr": 1.0, "outer_momentum": 0.0, "outer_warmup": 0} if "n_push" in arguments else {}
    return {"adaptive_lr_scale": 1, **of_downpour, **arguments}


def received_tag(tag: str, logged: Collection[str]) -> str:
    """Return ``tag``, that of the bytes received, or a substitute if it is not among the ``logged`` ones.

    Up to 0.11, only the bytes sent were logged. Among peers, their mean over the ranks is the same.
    """
    return tag if tag in logged else "gossip/bytes_sent"
