"""Blocking rounds over NCCL: the reduce-scatter and all-gather of the links, between the GPUs themselves.

NCCL's own all-reduce would sum in the payload's dtype and in its own order. Here each rank averages one part as it does
over links, so the backend changes no result, and codecs work too.
"""

from torch import Tensor

from lightning_gossip.exchange.rounds.aggregation import ReducedMean
from lightning_gossip.exchange.rounds.buffers import Round
from lightning_gossip.exchange.rounds.state import RoundState
from lightning_gossip.host.phases import phase
from lightning_gossip.transport.interface import Blame
from lightning_gossip.transport.nccl import NcclGroup
from lightning_gossip.transport.reduce_scatter import part_bytes, part_of


def reduce_over_nccl(group: NcclGroup, state: RoundState, round_: Round) -> None:
    """Average a round's payloads and make the outer step, once its members have met over links.

    Raises:
        PartnerLost, RunStopped: as :meth:`NcclGroup.wait`.
    """
    rank = group.coordinator.rank
    members = round_.members
    others = [member for member in members if member != rank]
    blame = Blame(group.coordinator, round_.step, "lost rank {} in the all-reduce of step {}")

    def swap(sends: dict[int, Tensor], receives: dict[int, Tensor]) -> None:
        group.wait(group.start(_not_empty(sends), _not_empty(receives)), blame, others[0])

    aggregation = ReducedMean()
    layout = round_.buffers.layout
    sent = round_.buffers.sent
    received, combine = aggregation.collective(round_)
    parts = {member: part_of(layout.nbytes, len(members), index, layout.unit) for index, member in enumerate(members)}
    own = parts[rank]
    size = part_bytes(layout.nbytes, len(members), layout.unit)
    # the terms of this rank's part arrive where the others' parts of the mean will be
    terms = {member: received[index * size :][: own.stop - own.start] for index, member in enumerate(members)}
    terms[rank] = sent[own]

    swap({other: sent[parts[other]] for other in others}, {other: terms[other] for other in others})
    combine(list(terms.values()), own.start, received[own])
    swap(dict.fromkeys(others, received[own]), {other: received[parts[other]] for other in others})
    round_.note_remarks()
    with phase("outer_step"):
        aggregation.outer_step(round_, received, state, rank)


def _not_empty(payloads: dict[int, Tensor]) -> dict[int, Tensor]:
    return {partner: payload for partner, payload in payloads.items() if len(payload)}
