"""How one round of LocalSGD or DiLoCo is made: its buffers, its snapshot, its all-reduce and its outer step.

:mod:`.exchange` decides when a round is posted and applied, and what it contains.
"""

import zlib
from collections.abc import Mapping
from functools import partial

from torch import Tensor

from lightning_gossip.compression.generators import encoding
from lightning_gossip.compression.select import WireDtype, codec_at
from lightning_gossip.coordination.traffic import Traffic
from lightning_gossip.exchange.outer_state import FlatOuterState
from lightning_gossip.exchange.rounds.aggregation import BackgroundStep, ReducedMean, aggregation_for
from lightning_gossip.exchange.rounds.buffers import Round, RoundBuffers
from lightning_gossip.exchange.rounds.state import RoundState
from lightning_gossip.host.phases import phase
from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.rules.outer import Rows
from lightning_gossip.transport.all_reduce import AllReduce, Members, Reduction
from lightning_gossip.transport.gpu import current_stream
from lightning_gossip.transport.header import Header, Kind
from lightning_gossip.transport.interface import Blame
from lightning_gossip.transport.nccl import NcclGroup, NcclMedium
from lightning_gossip.transport.reduce_scatter import Collective, parts_among


class RoundRunner:
    """Makes the rounds of one rank.

    Args:
        reducer: averages payloads over the ranks; closed with this object.
        state: the global parameters and the momentum, on which the outer step is made.
        wire_dtype: selects the codec of the payloads.
        nccl: carries the payloads, if all rounds are blocking; closed with this object.

    Attributes:
        buffers: those of each part of the model, from its last round.
    """

    def __init__(
        self, reducer: AllReduce, state: FlatOuterState, wire_dtype: WireDtype, nccl: NcclGroup | None
    ) -> None:
        self.buffers: dict[int, RoundBuffers] = {}
        self._reducer = reducer
        self._rank = reducer.coordinator.rank
        self._state = state
        self._wire_dtype = wire_dtype
        self._nccl = nccl

    def buffers_of(self, part: int, tensors: Mapping[str, Tensor]) -> RoundBuffers:
        """Return the buffers of a part; create new ones if they are lent, or the tensors or the device changed."""
        layout = FlatLayout(tensors, self._wire_dtype)
        device = next(iter(tensors.values())).device
        kept = self.buffers.get(part)
        same = kept is not None and list(kept.layout.shapes) == list(tensors) and kept.device == device
        if kept is None or not same or kept.layout.fingerprint != layout.fingerprint or kept.is_lent:
            wire = HOST if self._nccl is None else self._nccl.device
            kept = RoundBuffers(
                layout, self._reducer.most_parts, device, self._state.home, wire, self._reducer.shared_buffer
            )
            self.buffers[part] = kept
        return kept

    def encode(self, round_: Round) -> None:
        """Write the payload of a round from the replica's current parameters."""
        buffers = round_.buffers
        buffers.claim(round_.is_blocking)
        with phase("snapshot"), encoding(round_.key):
            aggregation_for(buffers.layout.codec).encode(round_, self._state.global_parameters, round_.parameters)
            buffers.start_download()

    def copy(self, round_: Round, rows: Rows | None, code: int) -> None:
        """Copy the parameters of a round with a weight. A helper thread encodes them, in the codec of that ``code``."""
        layout = partial(FlatLayout, round_.parameters, codec_at(code) if code else self._wire_dtype)
        round_.buffers.claim()
        round_.buffers = round_.buffers.for_weights(rows, layout, code)
        with phase("snapshot"):
            round_.buffers.pseudo_gradient.pack(dict(round_.parameters))
        round_.stream = current_stream(round_.buffers.device)

    def send(self, round_: Round, members: Members, number: int) -> None:
        """Start the all-reduce of a round, after which the outer step is made. A rank without others makes it now."""
        layout = round_.buffers.layout
        round_.members = tuple(members)
        round_.sections = parts_among(self._reducer.by_node(members))
        state = RoundState.of(self._state, round_.parameters)
        if round_.members == (self._rank,):
            BackgroundStep(round_, state, self._rank).run_alone()
            return
        # ranks that disagree about this would get different global parameters
        fingerprint = layout.fingerprint ^ zlib.crc32(repr(sorted(round_.averaged)).encode())
        header = Header(Kind.REDUCTION, round_.step, layout.nbytes, fingerprint, number)
        if self._nccl is None:
            step = BackgroundStep(round_, state, self._rank)
            round_.reduction = self._reducer.post(
                header, round_.buffers.sent, step.received, step.combine, step, members, layout.unit, round_.remarks
            )
        else:
            round_.reduction = self._reducer.meet(header, members, round_.remarks)
            round_.awaits_nccl = True

    def wait(self, round_: Round, reduction: Reduction) -> Traffic | None:
        """Wait until the outer step of a round is made, and return this rank's traffic; None if all ranks drop it.

        Raises:
            PartnerLost, RunStopped: as :meth:`Reduction.wait`.
        """
        traffic: Traffic | None = reduction.collective.traffic
        with phase("wait"):
            if reduction.wait() is None:
                traffic = None
                self.buffers.pop(round_.part, None)  # links may be writing to them until they are closed
            elif self._nccl is not None:
                traffic = self._reduce_over(self._nccl, round_)
        round_.buffers.end_copies()
        return traffic

    def _reduce_over(self, group: NcclGroup, round_: Round) -> Traffic:
        """Average a round's payloads and make the outer step, in this thread."""
        aggregation = ReducedMean()
        buffers = round_.buffers
        received, combine = aggregation.collective(round_)
        nodes = self._reducer.by_node(round_.members)
        collective = Collective(self._rank, nodes, buffers.sent, received, combine, buffers.layout.unit)
        medium = NcclMedium(group, Blame(group.coordinator, round_.step, "lost rank {} in the all-reduce of step {}"))
        collective.run(medium, medium)
        round_.note_remarks()
        with phase("outer_step"):
            aggregation.outer_step(round_, received, RoundState.of(self._state, round_.parameters), self._rank)
        round_.awaits_nccl = False
        return collective.traffic

    def close(self) -> None:
        """Cancel the transfers, and release the transports and the buffers."""
        self._reducer.close()
        self.buffers.clear()
        if self._nccl is not None:
            self._nccl.close()
