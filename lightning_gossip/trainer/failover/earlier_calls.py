"""Calls of the Trainer that a restarted process passes on its way to the running ``fit``.

``validate`` and ``test`` return the results that the other ranks have recorded, without running a batch. ``fit`` and
``predict`` cannot be passed: the rest of the script may depend on their weights and predictions, which no rank keeps.
Neither can any call with ``replica_size``, where the setup needs the other ranks of the replica.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.trainer.internals import ranks, results
from lightning_gossip.trainer.internals.names import pl

_RESULTS = "the results of an evaluation"

_refusals: list[Callable[[], None]] = []
"""For each finished call that cannot be passed, a function that tells restarted processes of a later ``fit``."""


def install(trainer: pl.Trainer, membership: ElasticMembership, closing: ExitStack) -> None:
    """Tell restarted processes if they cannot pass this call of the Trainer; ``closing`` ends the call."""
    call = ranks.name_of_call(trainer)
    while call == "fit" and _refusals:
        _refusals.pop()()
    if not can_be_passed(trainer, membership):
        closing.callback(_close_for_restarts, call, membership)


def can_be_passed(trainer: pl.Trainer, membership: ElasticMembership) -> bool:
    """Whether a restarted process can pass this call of the Trainer with :func:`record_or_replay`."""
    return ranks.name_of_call(trainer) in ("validate", "test") and membership.replica_size == 1


def record_or_replay(trainer: pl.Trainer, membership: ElasticMembership, run: Callable[[], Any]) -> Any:
    """Run an evaluation and record its results, or return the recorded ones in a restarted process."""
    if membership.joining:
        outputs, metrics = membership.record.agreed[_RESULTS]
        results.add_callback_metrics(trainer, metrics)
        return outputs
    outputs = run()
    numbers = [{name: value.item() for name, value in output.items()} for output in outputs]
    membership.record.agreed[_RESULTS] = numbers, results.callback_metrics(trainer)
    membership.publish_start({})
    return outputs


def _close_for_restarts(call: str, membership: ElasticMembership) -> None:
    if membership.failed:
        return
    refuse = membership.coordinator.refuse_joins
    if call != "fit":  # which announces its own end
        refuse(f"the other ranks have finished this `{call}`, which a restarted process cannot repeat or skip.")
    why = (
        f"the other ranks have finished this `{call}` and started a later `fit`, which continues without this rank. A"
        f" restarted process cannot repeat or skip a `{call}`. To let ranks rejoin, run each `fit` in its own script."
    )
    _refusals.append(partial(refuse, why))
