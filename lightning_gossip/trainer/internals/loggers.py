"""Access to the internals of Lightning's loggers, so that one rank can continue the log of another.

Written for, and tested with, lightning 2.6.6.
"""

import csv
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals.names import CSVLogger, TensorBoardLogger, fabric, pl, rank_zero_only
from lightning_gossip.trainer.internals.patches import after, around, assign


def before_opening(trainer: pl.Trainer, closing: ExitStack, function: Callable[[], None]) -> None:
    """Call ``function`` right before Lightning opens the loggers and calls the ``setup`` hooks."""
    after(closing, trainer._data_connector, "prepare_data", function)


def resumed_state(trainer: pl.Trainer) -> tuple[int, list[Any]] | None:
    """Return the logging step and the callbacks' states in the checkpoint that ``fit`` has loaded; None without one."""
    checkpoint = trainer._checkpoint_connector._loaded_checkpoint
    if (loop := checkpoint.get("loops", {}).get("fit_loop")) is None:
        return None
    step = loop.get("epoch_loop.state_dict", {}).get("_batches_that_stepped", 0)
    return step, list(checkpoint.get("callbacks", {}).values())


def open_runs(loggers: Mapping[str, pl.loggers.Logger]) -> dict[str, dict[str, Any]]:
    """Open the loggers on rank 0, and return the arguments of :func:`point_to_run` for each."""
    # W&B comes first, as in Lightning: it can only follow TensorBoard writers that are created later
    for logger in sorted(loggers.values(), key=lambda logger: not isinstance(logger, pl.loggers.WandbLogger)):
        getattr(logger, "experiment", None)
    return {key: {"name": _plain(logger.name), "version": _plain(logger.version)} for key, logger in loggers.items()}


def _plain(value: object) -> int | str | None:
    return value if value is None or isinstance(value, int) else str(value)


def point_to_run(logger: Any, name: Any, version: Any) -> None:
    """Let a logger write to an existing run once this rank opens it, if the logger can resume a run."""
    if isinstance(logger, (TensorBoardLogger, CSVLogger)):
        if logger._version != version:  # a restarted rank 0 may have opened a new version before `fit`
            assign(logger, _version=version, _experiment=None)
    elif isinstance(logger, pl.loggers.MLFlowLogger):
        assign(logger, _run_id=version)
    elif isinstance(logger, pl.loggers.WandbLogger):
        logger._wandb_init.update(id=version, resume="allow")
    elif isinstance(logger, pl.loggers.CometLogger):
        if logger._experiment_key != version:  # rank 0 creates an experiment in the constructor
            assign(logger, _experiment=None)
        assign(logger, _experiment_key=version, _mode="get_or_create")
    elif isinstance(logger, pl.loggers.LitLogger):
        assign(logger, _name=name, _version=version)
    elif getattr(getattr(type(logger), "version", None), "fset", None) is not None:
        logger.version = version


def writes_on_rank_zero_only(logger: pl.loggers.Logger) -> bool:
    """Whether the logger ignores calls on this rank, which is not rank 0."""
    if getattr(type(logger).log_metrics, "__code__", None) is rank_zero_only(print).__code__:
        return True
    return isinstance(getattr(logger, "experiment", None), fabric.loggers.logger._DummyExperiment)


def reopen(logger: pl.loggers.Logger) -> None:
    """Open a logger to which another rank may have written, and keep what is there."""
    # a new CSV writer would delete the file
    with changed(fabric.loggers.csv_logs._ExperimentWriter, _check_log_dir_exists=lambda writer: None):
        experiment = getattr(logger, "experiment", None)
    if isinstance(experiment, fabric.loggers.csv_logs._ExperimentWriter):
        _continue_csv(experiment)


def wrap_logging(
    logger: pl.loggers.Logger,
    closing: ExitStack,
    log_metrics: Callable[..., None],
    log_hyperparams: Callable[..., None],
) -> None:
    """Call these functions in place of the logger's methods, with the method as their first argument."""
    around(closing, logger, "log_metrics", log_metrics)
    around(closing, logger, "log_hyperparams", log_hyperparams)


def save_atomically(logger: pl.loggers.Logger, closing: ExitStack, then: Callable[[], None] | None = None) -> None:
    """Keep a rank that is killed in the logger's ``save`` from losing earlier rows; call ``then`` afterwards."""

    def save(own: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with _rewriting_a_copy() if isinstance(logger, CSVLogger) else nullcontext():
            result = own(*args, **kwargs)
        if then is not None:
            then()
        return result

    around(closing, logger, "save", save)


def _rewriting_a_copy() -> AbstractContextManager[None]:
    """Return a context in which a ``CSVLogger`` adds columns in a copy of its file."""
    kind = fabric.loggers.csv_logs._ExperimentWriter
    rewrite = kind._rewrite_with_new_header

    def rewrite_copy(writer: Any, fieldnames: list[str]) -> None:
        path = writer.metrics_file_path
        copy = f"{path}.part"
        writer._fs.cp_file(path, copy)
        with changed(writer, metrics_file_path=copy):
            rewrite(writer, fieldnames)
        writer._fs.mv(copy, path)

    return changed(kind, _rewrite_with_new_header=rewrite_copy)


def _continue_csv(writer: Any) -> None:
    """Take over the columns of the file, and remove a last row that a killed rank has left incomplete."""
    path = writer.metrics_file_path
    if not writer._fs.isfile(path):
        return
    content = writer._fs.cat_file(path)
    complete = content[: content.rfind(b"\n") + 1]
    if complete != content:
        writer._fs.pipe_file(path, complete)
    with writer._fs.open(path, "r", newline="") as file:
        writer.metrics_keys = next(csv.reader(file), [])
