"""Connects failover to one call of the Trainer."""

from __future__ import annotations

from functools import partial

from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.trainer import rejoining
from lightning_gossip.trainer.checkpoints.saving import Checkpoints
from lightning_gossip.trainer.failover import earlier_calls, epoch_start, evaluations, metrics, successor
from lightning_gossip.trainer.failover.logs import SharedLogs
from lightning_gossip.trainer.internals import hooks, ranks
from lightning_gossip.trainer.run_strategy import RunStrategy


def install_failover(strategy: RunStrategy, checkpoints: Checkpoints, membership: ElasticMembership) -> None:
    """Prepare this rank for the loss of others, and for joining them if it was restarted."""
    if (trainer := strategy.trainer) is None:
        return
    SharedLogs(trainer, membership).install()
    successor.stop_run_on_script_errors(trainer, membership)
    metrics.gather_from_same_ranks(trainer)
    if strategy.options.evaluate == "consensus":  # else every replica evaluates all samples
        evaluations.keep_complete(trainer, membership)
    earlier_calls.install(trainer, membership, strategy.running.closing)
    if hooks.is_fitting(trainer):
        epoch_start.install(trainer, membership)
        if membership.joining:
            ranks.resume_from(trainer, partial(rejoining.load_state, strategy, checkpoints, membership))
