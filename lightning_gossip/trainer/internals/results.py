"""Access to Lightning's internal collection of the values that ``self.log`` has received in a training epoch.

Written for, and tested with, lightning 2.6.6. At the end of an epoch, Lightning reduces the entries of the collection
in their order, with collectives for each. A rank that lacks an entry would not take part in those.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from math import inf
from typing import Any, TypedDict

import torch
from torchmetrics import Metric

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import around, assign

_OPTIONS = ("fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph", "add_dataloader_idx")


class Entry(TypedDict):
    """A value that is logged with ``on_epoch=True``, as plain data.

    Attributes:
        options: the arguments with which it was logged.
        dtype, value, weight: the dtype, value and weight of the accumulated number; unused for a torchmetric.
    """

    options: dict[str, Any]
    dtype: str
    value: float
    weight: int


def _of_epoch(trainer: pl.Trainer) -> dict[str, Any]:
    """Return the entries with ``on_epoch=True``, except those that concern only some ranks."""
    return {
        key: result
        for key, result in trainer.fit_loop.epoch_loop._results.valid_items()
        if result.meta.on_epoch and not result.meta.sync.rank_zero_only and result.meta.sync.group is None
    }


def reduced_keys(trainer: pl.Trainer) -> list[str]:
    """Return the keys of the entries that Lightning will reduce over all ranks, in its order."""
    return [key for key, result in _of_epoch(trainer).items() if result.meta.sync.should or not result.is_tensor]


def has_trained(trainer: pl.Trainer) -> bool:
    """Whether this process has trained a batch in the current epoch."""
    return trainer._logger_connector._first_loop_iter is not None


def entries(trainer: pl.Trainer) -> dict[str, Entry]:
    """Return this rank's entries by their keys."""
    found = {}
    for key, result in _of_epoch(trainer).items():
        meta = result.meta
        options = {name: getattr(meta, name) for name in (*_OPTIONS, "metric_attribute")}
        options |= {"reduce_fx": meta.reduce_fx.__name__, "sync_dist": meta.sync.should}
        dtype, value = (str(result.value.dtype), result.value.item()) if result.is_tensor else ("", 0.0)
        weight = int(getattr(result, "cumulated_batch_size", 0))
        found[key] = Entry(options=options, dtype=dtype.removeprefix("torch."), value=value, weight=weight)
    return found


def complete(trainer: pl.Trainer, of_all: Mapping[str, Entry]) -> None:
    """Add the entries that this rank lacks, and put all in the given order.

    An added entry contributes nothing to a reduction. If it is not reduced, only a rank without batches gets it, with
    the value of the other rank: its loggers and callbacks expect one.
    """
    own = _of_epoch(trainer)
    collection = trainer.fit_loop.epoch_loop._results
    for key, entry in of_all.items():
        is_reduced = entry["options"]["sync_dist"] or not entry["dtype"]
        if key not in own and (is_reduced or not has_trained(trainer)):
            collection[key] = _create(trainer, entry, collection.get(key))
    _move_to_front(collection, list(of_all))
    for metric in trainer.lightning_module.modules():
        if isinstance(metric, Metric):
            assign(metric, _computed=None)  # without an update in this epoch, `compute` would skip its collectives
    if not has_trained(trainer):
        assign(trainer._logger_connector, _first_loop_iter=False)  # else reading a metric would start the reductions


def _create(trainer: pl.Trainer, entry: Entry, of_earlier_epoch: Any) -> Any:
    of_lightning = pl.trainer.connectors.logger_connector.result  # type: ignore[attr-defined]
    options = dict(entry["options"])
    is_reduced = options.pop("sync_dist")
    meta = of_lightning._Metadata(**options)
    meta.sync = of_lightning._Sync(trainer.strategy.reduce, is_reduced)
    # Lightning compares the arguments when this rank logs the value again
    result: Any = of_lightning._ResultMetric(getattr(of_earlier_epoch, "meta", meta), is_tensor=bool(entry["dtype"]))
    assign(result, _update_count=1)  # else Lightning warns of a missing update
    if not result.is_tensor:
        result.value = trainer.lightning_module.get_submodule(options["metric_attribute"])
        return result
    neutral = {"min": inf, "max": -inf}.get(options["reduce_fx"], 0.0)
    device = trainer.strategy.root_device
    value, weight = (neutral, 0) if is_reduced else (entry["value"], entry["weight"])
    result.value = torch.tensor(value, dtype=getattr(torch, entry["dtype"]), device=device)
    if meta.is_mean_reduction:
        result.cumulated_batch_size = torch.tensor(weight, device=device)
    return result


def _move_to_front(collection: dict[str, Any], keys: Sequence[str]) -> None:
    ordered = {key: collection[key] for key in keys if key in collection} | collection
    collection.clear()
    collection.update(ordered)


def callback_metrics(trainer: pl.Trainer) -> dict[str, float]:
    """Return the numbers in ``trainer.callback_metrics``, without starting a reduction."""
    metrics = trainer._logger_connector._callback_metrics.items()
    return {name: value.item() for name, value in metrics if isinstance(value, torch.Tensor) and value.numel() == 1}


def add_callback_metrics(trainer: pl.Trainer, metrics: Mapping[str, float]) -> None:
    """Give this rank's callbacks the :func:`callback_metrics` of another rank."""
    own = callback_metrics(trainer)
    for name, value in metrics.items():
        if own.get(name) != value:  # an equal one keeps its dtype
            trainer._logger_connector._callback_metrics[name] = torch.tensor(value, device=trainer.strategy.root_device)


def filter_step_logs(
    trainer: pl.Trainer, closing: ExitStack, keep: Callable[[dict[str, Any]], dict[str, Any]], then: Callable[[], None]
) -> None:
    """At a logging step, give loggers only the values that ``keep`` returns. Call ``then`` after every batch."""
    connector = trainer._logger_connector

    ends_batch = False

    def update(method: Callable[[], None]) -> None:
        nonlocal ends_batch
        ends_batch = True
        method()
        ends_batch = False
        then()

    def log(method: Callable[..., None], metrics: dict[str, Any], step: int | None = None) -> None:
        nonlocal ends_batch
        is_of_step, ends_batch = ends_batch, False  # `keep` may log earlier steps
        method(keep(metrics) if is_of_step else metrics, step)

    around(closing, connector, "update_train_step_metrics", update)
    around(closing, connector, "log_metrics", log)


def log_at(trainer: pl.Trainer, step: int, metrics: dict[str, Any]) -> None:
    """Give loggers the values of an earlier training step. ``trainer.logged_metrics`` keeps the latest ones."""
    connector = trainer._logger_connector
    with changed(trainer.fit_loop.epoch_loop, _batches_that_stepped=step), changed(connector, _logged_metrics={}):
        connector.log_metrics(metrics)
