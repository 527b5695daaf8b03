"""Keeps Lightning's cleanup after a failure from replacing the exception that caused it.

Lightning finalizes the loggers and tears the Trainer down inside its ``except`` block. An error there would become the
exception that the training script receives, and the last one in the traceback.
"""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import around, assign

log = logging.getLogger(__name__)


def log_errors(trainer: pl.Trainer) -> None:
    """Log the errors of the cleanup that follows ``Strategy.on_exception``, instead of raising them."""
    closing = ExitStack()

    def tear_down(method: Callable[[], None]) -> None:
        closing.close()  # this is the last stage of the cleanup
        _call_and_log_error(trainer, "_teardown", method)

    for logger in trainer.loggers:
        around(closing, logger, "finalize", partial(_call_and_log_error, logger, "finalize"))
    around(closing, trainer, "_teardown", tear_down)


def _call_and_log_error(owner: object, name: str, method: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    try:
        method(*args, **kwargs)
    except Exception:
        log.exception("%s.%s failed while cleaning up after another error", type(owner).__name__, name)


def release_unstarted_loaders(trainer: pl.Trainer) -> None:
    """Detach the dataloaders whose ``iter()`` has raised, so that the loops can be torn down.

    The teardown of a data fetcher takes the length of its ``CombinedLoader``, which raises without an iterator.
    """
    for loop in (trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
        fetcher = loop._data_fetcher
        if fetcher is not None:
            loader = fetcher._combined_loader
            if loader is not None and loader._iterator is None:
                loader.reset()  # stops the workers of the dataloaders that did start
                assign(fetcher, _combined_loader=None)
