"""Connects fault tolerance (``min_replicas``) to one call of the Trainer."""

import os
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.store import server as run_store
from lightning_gossip.membership.elastic import ElasticMembership, wait_for_nodes
from lightning_gossip.membership.process_groups import DefaultGroup
from lightning_gossip.membership.replica_size import ranks_per_replica
from lightning_gossip.trainer import start
from lightning_gossip.trainer.checkpoints.saving import Checkpoints
from lightning_gossip.trainer.evaluation import ConsensusEvaluation
from lightning_gossip.trainer.failover import earlier_calls, evaluations, rejoining, successor
from lightning_gossip.trainer.failover.logs import SharedLogs
from lightning_gossip.trainer.internals import hooks, methods, patches, ranks
from lightning_gossip.trainer.internals.names import (
    ClusterEnvironment,
    reset_seed,
)
from lightning_gossip.trainer.run_strategy import RunStrategy

_groups: list[DefaultGroup] = []
"""Default process group of this process in elastic runs; at most one."""


class ElasticRanks(start.FixedRanks):
    """Connects the ranks of a run that continues without lost ones."""

    def join(self, strategy: RunStrategy, make_process_group: Callable[[], None]) -> ElasticMembership:
        """Claim this process's rank, at the start of the run or later. The members create the process group."""
        environment = cast(ClusterEnvironment, strategy.cluster_environment)
        options = strategy.options
        reset_seed()  # as Lightning's `setup_distributed` does before it creates a process group
        strategy.set_world_ranks()
        patches.assign(strategy, _process_group_backend="gloo")
        if (place := strategy.lost_place) is None:
            store = run_store.connect(environment.main_address, environment.main_port, world_size=strategy.world_size)
            run_store.listen_towards(store, strategy.world_size, strategy.num_nodes)
            place = start.place_of(strategy, store, f"{environment.main_address}:{environment.main_port}")
        if not _groups:
            _groups.append(DefaultGroup(strategy.global_rank))
        if options.replica_size == "node" and strategy.num_processes * strategy.num_nodes != strategy.world_size:
            raise ValueError(
                f"`replica_size='node'` needs the same number of ranks on every node, got {strategy.world_size} ranks"
                f" on {strategy.num_nodes} nodes, and `devices={strategy.num_processes}` on this one"
            )
        nodes = [rank // strategy.num_processes for rank in range(strategy.world_size)]
        size = ranks_per_replica(options.replica_size, nodes)
        fault_tolerance = FaultTolerance(options.min_replicas or 1, options.lost_after, replica_size=size)
        wait_for_nodes(place, fault_tolerance, options.restarts)
        membership = ElasticMembership(
            place, fault_tolerance, options.timeout, start.front_end_of(strategy), _groups[0]
        )
        if membership.joining:
            ranks.disable_rank_zero_duties(place.rank)
            os.environ.update(membership.read_start().environment)
        return membership

    def on_run_start(self, strategy: RunStrategy, checkpoints: Checkpoints) -> None:
        """Wait for the ranks with which the run begins, and prepare for their loss."""
        membership = cast(ElasticMembership, strategy.running.membership)
        if not membership.joining:
            membership.wait_for_start(max(strategy.options.timeout, start.START_TIMEOUT).total_seconds())
            membership.collective("the default process group", lambda: None)
        super().on_run_start(strategy, checkpoints)
        install_failover(strategy, checkpoints, membership)

    def on_fit_start(self, strategy: RunStrategy, checkpoints: Checkpoints, evaluation: ConsensusEvaluation) -> None:
        """Repeat validations that lose a rank's samples, and let restarted ranks join."""
        super().on_fit_start(strategy, checkpoints, evaluation)
        run = strategy.running
        if run.context is not None:
            evaluation.passes = evaluations.RepeatedValidation(strategy.module.trainer, run.membership, run.closing)
        rejoining.offer_state(strategy, checkpoints)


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
