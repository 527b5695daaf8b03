"""A process that joins a running ``fit``: its donor offers a checkpoint, from which Lightning resumes there."""

import pickle
from functools import partial
from typing import Any

from lightning_gossip.exchange import joining
from lightning_gossip.host.attributes import changed
from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.trainer.checkpoints.saving import Checkpoints
from lightning_gossip.trainer.data.remaining_batches import ElasticBatches
from lightning_gossip.trainer.internals import methods, ranks, results
from lightning_gossip.trainer.internals.names import MisconfigurationException
from lightning_gossip.trainer.run_strategy import RunStrategy


def offer_state(strategy: RunStrategy, checkpoints: Checkpoints) -> None:
    """Let processes join between two steps of this rank, from now on."""
    is_ready = partial(ranks.is_between_steps, strategy.module.trainer)
    joining.offer_state(strategy.running, partial(state_of, strategy, checkpoints), is_ready)


def state_of(strategy: RunStrategy, checkpoints: Checkpoints) -> dict[str, Any]:
    """Return the complete checkpoint of a donor, and its position in the epoch."""
    with changed(strategy.running, serves=True):
        state = {"checkpoint": checkpoints.dump(), "training": strategy.running.state_to_join()}
    trainer = strategy.module.trainer
    state |= {"metrics": results.callback_metrics(trainer), "last_saves": ranks.last_saves(trainer)}
    state |= {"saved": dict(checkpoints.saved), "lineage": checkpoints.lineage}
    return state | (strategy.batches.position() if isinstance(strategy.batches, ElasticBatches) else {})


def load_state(strategy: RunStrategy, checkpoints: Checkpoints, membership: ElasticMembership) -> dict[str, Any]:
    """Continue from a donor's :func:`state_of`; return the checkpoint in it for Lightning."""
    run = strategy.running
    try:
        state = joining.fetch_state(run, strategy.module, membership.record.identity, MisconfigurationException)
    except (pickle.UnpicklingError, AttributeError) as error:
        raise MisconfigurationException(
            "A checkpoint of this run contains objects that a joining rank cannot load. Save only tensors,"
            f" numbers, strings and containers of them, as for `torch.load(weights_only=True)`: {error}"
        ) from error
    if isinstance(strategy.batches, ElasticBatches):
        strategy.batches.continue_at(state)
        membership.take_place_among(state["among"])
    checkpoints.saved = dict(state["saved"])
    checkpoints.lineage = state["lineage"]
    checkpoints.entry = {"state": state["training"]}
    trainer = strategy.module.trainer
    ranks.restore_last_saves(trainer, state["last_saves"])
    # not now: Lightning clears the metrics after it has loaded a checkpoint
    add_metrics = partial(results.add_callback_metrics, trainer, state["metrics"])
    methods.before_training(trainer, run.closing, add_metrics)
    return state["checkpoint"]
