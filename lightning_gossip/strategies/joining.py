"""Start of a process that joins a running training: it resumes from a checkpoint that a donor sends over a link.

Until its first step, the process runs the start of the Trainer alone: collectives return the recorded results of the
other ranks' start (:mod:`~lightning_gossip.membership.elastic.start_record`).
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from lightning_gossip.exchange.run import Run
from lightning_gossip.integration import ranks
from lightning_gossip.integration.names import MisconfigurationException, pl
from lightning_gossip.membership.elastic.membership import ElasticMembership


def resume_from_donor(
    trainer: pl.Trainer, membership: ElasticMembership, run: Run, take: Callable[[dict[str, Any]], dict[str, Any]]
) -> None:
    """Let this ``fit`` continue from the state of a donor, and ignore its own checkpoint argument.

    Args:
        trainer: the Trainer, in ``fit``.
        membership: membership of this process, which joins.
        run: of this process.
        take: takes the donor's state, and returns the checkpoint in it for Lightning.
    """

    def load() -> dict[str, Any]:
        run.check_joining(trainer.lightning_module, membership.record.identity)
        return take(_state_of_donor(membership))

    ranks.resume_from(trainer, load)


def _state_of_donor(membership: ElasticMembership) -> dict[str, Any]:
    try:
        return membership.fetch_state()
    except (pickle.UnpicklingError, AttributeError) as error:
        raise MisconfigurationException(
            "A checkpoint of this training contains objects that a joining rank cannot load. Save only tensors,"
            f" numbers, strings and containers of them, as for `torch.load(weights_only=True)`: {error}"
        ) from error
