"""Start of a process that joins a running training: it resumes from a checkpoint that a donor sends over a link.

Until its first step, the process runs the start of the Trainer alone: collectives return the recorded results of the
other ranks' start (:mod:`~lightning_gossip.membership.elastic.start_record`).
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from typing import Any

from torch import nn

from lightning_gossip.integration import ranks
from lightning_gossip.integration.names import MisconfigurationException, pl
from lightning_gossip.membership.elastic.membership import ElasticMembership
from lightning_gossip.replica.models import manifest, why_not_join

Identity = dict[str, Any]
"""Properties that a process must have in common with the running ranks, by name."""

_OF_A_PROCESS = ("timeout", "lost_after", "restarts", "start_method", "min_replicas")
"""Arguments that may differ between the processes of a training."""


def identity_of(strategy: str, arguments: Mapping[str, Any], module: nn.Module) -> Identity:
    """Return the properties that a joining process must have in common with this one."""
    named = {f"argument `{name}`": value for name, value in arguments.items() if name not in _OF_A_PROCESS}
    return {"the strategy": strategy, **named, **manifest(module)}


def resume_from_donor(
    trainer: pl.Trainer,
    membership: ElasticMembership,
    identity: Callable[[], Identity],
    take: Callable[[dict[str, Any]], dict[str, Any]],
) -> None:
    """Let this ``fit`` continue from the state of a donor, and ignore its own checkpoint argument.

    Args:
        trainer: the Trainer, in ``fit``.
        membership: membership of this process, which joins.
        identity: returns the properties that must equal those of the other ranks.
        take: takes the donor's state, and returns the checkpoint in it for Lightning.
    """
    ranks.resume_from(trainer, lambda: take(_state_of_donor(membership, identity())))


def _state_of_donor(membership: ElasticMembership, identity: Identity) -> dict[str, Any]:
    """Return the state that a donor sends.

    Raises:
        MisconfigurationException: if this process has a different model, strategy or arguments than the others.
    """
    if why := why_not_join(membership.place.rank, identity, membership.record.identity):
        raise MisconfigurationException(why)
    try:
        return membership.fetch_state()
    except (pickle.UnpicklingError, AttributeError) as error:
        raise MisconfigurationException(
            "A checkpoint of this training contains objects that a joining rank cannot load. Save only tensors,"
            f" numbers, strings and containers of them, as for `torch.load(weights_only=True)`: {error}"
        ) from error
