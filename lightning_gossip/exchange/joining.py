"""With ``min_replicas``: how a restarted rank gets the state of a live one, its donor, in any front end."""

from collections.abc import Callable
from typing import Any, cast

from torch import nn

from lightning_gossip.exchange.run import Run
from lightning_gossip.exchange.settings import Identity, why_not_join
from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.replica.frozen import Held


def offer_state(run: Run, state: Callable[[], dict[str, Any]], is_ready: Callable[[], bool]) -> None:
    """Let processes join with the result of ``state`` from now on, whenever ``is_ready`` says that they could."""

    def can_serve() -> bool:
        return is_ready() and not run.healer.request_repair()

    membership = cast(ElasticMembership, run.membership)
    membership.offer_state(state, can_serve, run.exchange.joins_together, Held(run.replica.module))


def fetch_state(run: Run, module: nn.Module, theirs: Identity, error: type[Exception]) -> dict[str, Any]:
    """Return a donor's state. Raise ``error`` if this process differs from ``theirs``, the ranks that train."""
    if why := why_not_join(run.membership.place.rank, run.identity(module), theirs):
        raise error(why)
    return cast(ElasticMembership, run.membership).fetch_state(Held(module))
