"""Comparison of the Trainer's settings that a script may derive from a rank's own batch size."""

import logging
from collections.abc import Mapping
from typing import Any

from lightning_gossip.trainer.internals import counters
from lightning_gossip.trainer.internals.names import MisconfigurationException, pl

log = logging.getLogger(__name__)

_INTERVALS = {"val_check_interval", "check_val_every_n_epoch", "every_n_train_steps"}
"""Ranks that take the same steps and differ in one of these would wait for each other at different steps."""


def derived_settings(trainer: pl.Trainer) -> dict[str, Any]:
    """Return this rank's settings by name, once its training data is loaded."""
    settings: dict[str, Any] = {
        "accumulate_grad_batches": trainer.accumulate_grad_batches,
        "limit_train_batches": trainer.limit_train_batches,
        "every_n_train_steps": [each._every_n_train_steps for each in counters.step_checkpoints(trainer).values()],
    }
    if trainer.enable_validation:
        settings["val_check_interval"] = trainer.val_check_batch
        settings["check_val_every_n_epoch"] = trainer.check_val_every_n_epoch
    return settings


def check_derived_settings(settings: Mapping[int, Mapping[str, Any]], same_steps: bool, warns: bool) -> None:
    """Report differences in the :func:`derived_settings` of ranks that have different batch sizes.

    Args:
        settings: the settings of each rank.
        same_steps: whether all ranks have the same number of batches; otherwise they agree on intervals as they train.
        warns: whether this rank logs the differences with which training can continue.

    Raises:
        MisconfigurationException: if the ranks would validate or save at different steps.
    """
    (first, expected), *others = settings.items()
    differences = {
        name: f"`{name}` is {value} on rank {first} and {theirs.get(name)} on rank {rank}"
        for name, value in expected.items()
        for rank, theirs in others
        if theirs.get(name) != value
    }
    if not differences:
        return
    message = (
        f"Ranks with different batch sizes take the same steps, but {', '.join(differences.values())}. Set the same"
        " value on all ranks: derive it from the sum of their batch sizes, not from a rank's own `batch_size` or"
        " `len(loader)`."
    )
    accumulations = {each["accumulate_grad_batches"] for each in settings.values()}
    # with different accumulation, different step intervals may fall on the same batches
    fatal = _INTERVALS if len(accumulations) == 1 else _INTERVALS - {"every_n_train_steps"}
    if same_steps and fatal & differences.keys():
        raise MisconfigurationException(message)
    if warns:
        log.warning(message)
