"""Records in a TensorBoard event file: where a ``fit`` starts and ends, its logged steps, and the evaluated model.

A resume from a checkpoint abandons the values that were logged after the checkpoint was saved. The report uses the
records to drop exactly those values (:mod:`lightning_gossip.tools.logged_steps`). A record is JSON in the
``log_message`` of an event, which TensorBoard ignores. The event's step is the Trainer's logging step.

``{"lightning_gossip": "fit", …}``
    A ``fit`` starts at this step. ``prefix`` is the logger's. ``saves_to`` lists the directories of the Trainer's
    checkpoint callbacks. ``resumed_from`` lists those of the ``fit`` that saved the resumed checkpoint, and is null
    without a checkpoint. Rank 0's record also has the ``ranks`` that take part. ``run`` is a number that a run of
    this package's strategies keeps through all resumes, and null under other strategies. ``all_reduced`` is the size in
    bytes of the gradients that DDP averages in each step, and null if that is unknown, or the strategy is another one.
``{"lightning_gossip": "end"}``
    The ``fit`` has finished, after this number of steps. One that fails, or gets a signal, has no such record.
``{"lightning_gossip": "step"}``
    The values that follow were logged at this step of a ``fit``, whichever step the script has given them.
``{"lightning_gossip": "model", "model": …}``
    The evaluations that follow are of this model: ``"consensus"``, ``"replica"`` or ``"first replica"``
    (:mod:`lightning_gossip.trainer.held_model`). It is empty for a model that another strategy has trained.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from lightning_gossip.checkpointing import lineage
from lightning_gossip.strategies.base import ReplicaStrategy
from lightning_gossip.trainer import held_model
from lightning_gossip.trainer.internals import hooks, loggers
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.run_strategy import RunStrategy

STEP = json.dumps({"lightning_gossip": "step"})
END = json.dumps({"lightning_gossip": "end"})


def fit_start(trainer: pl.Trainer, prefix: str) -> tuple[str, int] | None:
    """Return the record of a starting ``fit``, and the logging step at which the ``fit`` starts.

    Return None if this rank joins a running ``fit``, or if the Trainer continues its last ``fit`` without a checkpoint.
    """
    strategy = trainer.strategy
    joins = isinstance(strategy, RunStrategy) and strategy.running.membership.joining
    step, states = loggers.resumed_state(trainer) or (0, None)
    if joins or (states is None and hooks.logging_step(trainer) > 0):
        return None
    record: dict[str, Any] = {
        "lightning_gossip": "fit",
        "prefix": prefix,
        "saves_to": _directories(callback.state_dict() for callback in trainer.checkpoint_callbacks),
        "resumed_from": None if states is None else _directories(states),
        "run": _run_of(trainer),
        "all_reduced": _all_reduced_bytes(trainer),
    }
    if trainer.is_global_zero:
        record["ranks"] = list(strategy.members if isinstance(strategy, RunStrategy) else range(trainer.world_size))
    return json.dumps(record), step


def _run_of(trainer: pl.Trainer) -> int | None:
    strategy = trainer.strategy
    if not isinstance(strategy, ReplicaStrategy):
        return None
    return lineage.continued(strategy.checkpoints.entry or {}, strategy.running.id)["first_start"]


def _all_reduced_bytes(trainer: pl.Trainer) -> int | None:
    strategy = trainer.strategy
    if isinstance(strategy, RunStrategy) or not isinstance(strategy.model, DistributedDataParallel):
        return None
    if getattr(strategy, "_ddp_comm_hook", None) is not None:  # it may compress the gradients
        return None
    return sum(parameter.nbytes for parameter in strategy.model.parameters() if parameter.requires_grad)


def evaluated_model(trainer: pl.Trainer) -> str:
    """Return the model that an evaluation by this Trainer uses now."""
    strategy = trainer.strategy
    chosen = strategy.options.evaluate if isinstance(strategy, RunStrategy) else ""
    if hooks.is_fitting(trainer):
        return chosen
    return held_model.of(trainer.lightning_module) or chosen


def of_model(model: str) -> str:
    """Return the record of an :func:`evaluated_model`."""
    return json.dumps({"lightning_gossip": "model", "model": model})


def _directories(callback_states: Iterable[Any]) -> list[str]:
    """Return the directories that ``ModelCheckpoint`` callbacks have put into these states."""
    states = (state for state in callback_states if isinstance(state, Mapping))
    return sorted({str(state["dirpath"]) for state in states if state.get("dirpath")})
