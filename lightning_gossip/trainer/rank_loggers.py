"""Tells the loggers that write on every rank what only their Trainer knows: its other ranks, and how a fit starts."""

from abc import ABC, abstractmethod

from torch.distributed import Store

from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.run_strategy import RunStrategy


class RankLogger(ABC):
    """A logger that writes on every rank, into a folder that the ranks share."""

    @abstractmethod
    def share_folder(self, trainer: pl.Trainer, store: Store) -> None:
        """Publish the Trainer's log folders in ``store`` on rank 0. Other ranks wait for them, and write there."""

    @abstractmethod
    def log_fit_start(self, trainer: pl.Trainer) -> None:
        """Record that a ``fit`` starts, and from which checkpoint. Lightning has loaded that, but not its loops."""


def of_trainer(trainer: pl.Trainer) -> list[RankLogger]:
    """Return the Trainer's loggers that write on every rank."""
    return [logger for logger in trainer.loggers if isinstance(logger, RankLogger)]


def share_folders(strategy: RunStrategy) -> None:
    """Let each logger write where the corresponding logger of rank 0's Trainer does.

    This is no collective, because a script may give the logger to rank 0's Trainer alone.
    """
    trainer = strategy.trainer
    if trainer is not None and strategy.world_size > 1:
        loggers = of_trainer(trainer)
        if loggers:
            store = strategy.running.membership.place.connect()  # its keys belong to this call of the Trainer
            for logger in loggers:
                logger.share_folder(trainer, store)


def log_fit_start(trainer: pl.Trainer) -> None:
    """Let each logger record that a ``fit`` starts."""
    for logger in of_trainer(trainer):
        logger.log_fit_start(trainer)
