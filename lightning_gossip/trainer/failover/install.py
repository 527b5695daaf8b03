"""Connects failover to one call of the Trainer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.trainer import rejoining
from lightning_gossip.trainer.checkpoints.saving import Checkpoints
from lightning_gossip.trainer.failover import earlier_calls, epoch_start, evaluations, successor
from lightning_gossip.trainer.failover.logs import SharedLogs
from lightning_gossip.trainer.internals import hooks, methods, ranks
from lightning_gossip.trainer.run_strategy import RunStrategy


def install_failover(strategy: RunStrategy, checkpoints: Checkpoints, membership: ElasticMembership) -> None:
    """Prepare this rank for the loss of others, and for joining them if it was restarted."""
    if (trainer := strategy.trainer) is None:
        return
    closing = strategy.running.closing
    SharedLogs(trainer, membership).install(closing)
    successor.stop_run_on_script_errors(trainer, membership)
    # not for metrics with a script's own `dist_sync_fn`, whose number of results may not be the number of ranks
    methods.wrap_metric_sync(trainer, closing, evaluations.synchronize_metric)
    earlier_calls.install(trainer, membership, closing)
    if hooks.is_fitting(trainer):
        epoch_start.install(trainer, membership, closing)
        if membership.joining:
            ranks.resume_from(trainer, closing, partial(rejoining.load_state, strategy, checkpoints, membership))
    else:
        methods.wrap_evaluation(trainer, closing, partial(_evaluate, strategy, membership))


def _evaluate(strategy: RunStrategy, membership: ElasticMembership, run: Callable[[], Any]) -> Any:
    trainer = strategy.module.trainer
    if strategy.options.evaluate == "consensus":  # else every replica evaluates all samples
        run = partial(evaluations.raise_on_loss, trainer, membership, run)
    if earlier_calls.can_be_passed(trainer, membership):
        return earlier_calls.record_or_replay(trainer, membership, run)
    return run()
