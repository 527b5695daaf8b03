"""The adaptive sync interval, ``period="auto"``: replicas train at their own pace, and no step waits.

1. When a round is due (:mod:`~lightning_gossip.rules.sync_interval`), a replica takes its pseudo-gradient, reports its
samples
   and times (:mod:`~lightning_gossip.coordination.round_start`), and trains on. It does so before the step that would
   end too late, so that a slow replica does not delay the others.
2. When all have reported, helper threads round the pseudo-gradients, and make the all-reduce and the outer step. All
   replicas read the same reports, so they use the same weights, and expect the next round at the same moment.
3. At the end of the step in which the result arrives, the replica applies it. Its steps since 1 are kept.

On a slow link, a round carries a range of the model's eighths. The reports of one round determine the next range.
Ranks that have posted different ranges, as after a join, leave that round out, and then agree by its reports.
With ``wire_dtype="auto"`` the same holds for the code.

A round that has not reached 2 at a barrier is cancelled: nothing has changed, and it is due again.

Before a validation, the mean of the replicas has to cross the link anyway. Without an outer step it does so as a round
as a *blocking sync*, from which all replicas continue. Then the consensus model costs nothing, and a checkpoint has it
once. A round that would be due shortly before it, or before the end of the run, is left out. Signs leave a residual in
the replicas, so there is no blocking sync: the consensus model travels in the same code. The final one replaces the
replicas with their residuals, so it takes the most precise code that the run has time for.
"""

import logging
import math
import threading
import time
import zlib
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, override

from torch import Tensor, nn

from lightning_gossip.compression.select import codec_at, codec_for
from lightning_gossip.coordination.barrier import Barrier
from lightning_gossip.coordination.round_start import Arrival, Rendezvous, Reports, Silent
from lightning_gossip.coordination.stop import POLL
from lightning_gossip.exchange.interface import remedy_for_mixing
from lightning_gossip.exchange.rounds.buffers import Round
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.exchange.rounds.timer import WHOLE, Timer
from lightning_gossip.exchange.stats import with_range_of
from lightning_gossip.replica.consensus.averaging import Reference
from lightning_gossip.replica.consensus.model import Consensus
from lightning_gossip.replica.snapshots.chunks import beside_training
from lightning_gossip.replica.tensors import is_unchanged
from lightning_gossip.rules.fragments import rows_of
from lightning_gossip.rules.outer import keeps_residual
from lightning_gossip.rules.sync_interval import FINAL_SHARE, LEAST_STEPS, PARTS, weight_of
from lightning_gossip.transport.gpu import Stopwatch, current_stream
from lightning_gossip.transport.interface import Blame
from lightning_gossip.transport.reduce_scatter import part_bytes

log = logging.getLogger(__name__)


class AdaptiveRounds(Rounds):
    """Rounds of one rank that follow the clock.

    Args:
        rendezvous: the rendezvous of this rank with those of the other replicas; closed with this object.
        chooses_code: whether a link that is too slow for the wire dtype, which is then int4, carries signs.
        args, kwargs: see :class:`~lightning_gossip.exchange.rounds.exchange.Rounds`.

    Attributes:
        record: the rounds that this replica has applied, as plain values: ``ranks``, the ``samples`` of each, the
            ``step`` of the outer warm-up, and how many steps this process had made when the round was ``posted`` and
            ``applied``. A round of a part has its ``rows`` (:data:`~lightning_gossip.rules.fragments.Rows`) and its
            ``range`` of eighths. ``samples`` count from the earliest of the last rounds of these eighths. A round of
            signs has its ``code``, the m of :class:`~lightning_gossip.compression.sparse_sign.SparseSign`.
    """

    def __init__(self, rendezvous: Rendezvous, *args: Any, chooses_code: bool = False, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.record: list[dict[str, Any]] = []
        self._rendezvous, self._coordinator = rendezvous, self.reducer.coordinator
        self._timer = Timer(self.world_size, chooses_code=chooses_code, votes=self.reducer.votes is not None)
        self._posted: tuple[Arrival, Round | None] | None = None  # until the rendezvous is decided
        self._entry: dict[str, Any] | None = None  # of the round in flight, for the record
        self._scale = 1.0  # size of the model, over that of the last round
        self._made = 0  # steps of this process
        self._in_step = False
        self._unsent = [0] * PARTS  # samples since the last round that was applied, for each eighth of the model
        self._counted = 0  # samples of the current step
        self._number = 0  # of the next all-reduce, the same on all ranks
        self._mismatches = 0
        self._common_step = 0  # the largest step of all ranks at the last barrier
        self._adopted_at = 0  # the step at which the consensus model last replaced this replica
        self._sized: Mapping[str, Tensor] | None = None  # the parameters whose size the timer has
        self._final_code: int | None = None  # from `expect_adoption` until the next step

    @property
    def remedy(self) -> str:
        """What to change if a replica diverges. Rounds that follow the clock have no `overlap` or `delay` to set."""
        return with_range_of(self.wire_dtype, remedy_for_mixing(overlap=False, delay=0, outer=self._state.step))

    @property
    def _samples(self) -> int:
        return max(self._unsent)

    @override
    def count(self, samples: int) -> None:
        self._counted += samples

    @override
    def begin_step(self) -> None:
        """Begin a step, and post the pseudo-gradient if a round is due."""
        now = time.monotonic()
        self._timer.begin_step(now, self.stats.mix_seconds)
        self.step, self._in_step = self.step + 1, True
        self._final_code = None
        self.stats.wait_seconds = self.stats.mix_seconds = 0.0
        is_due = bool(self._samples) and not (self._posted or self._in_flight)
        is_due = is_due and (self._timer.is_due(now) or (not self._timer.is_set and self._rendezvous.is_called()))
        # Besides a round, only these need the parameters: the watch for newly trained ones, the first step after a
        # round, and a start without global parameters.
        needs_list = is_due or self.trained.is_watching or not (self._timer.steps and self._state.global_parameters)
        if needs_list:
            tensors = self._tracked_parameters()
            if tensors and is_due:
                self._arrive(tensors)

    @override
    def end_step(self) -> None:
        """End a step, and apply the round if it has arrived."""
        self._made += 1
        self._timer.steps += 1
        self._in_step = False
        self._unsent, self._counted = [samples + (self._counted or 1) for samples in self._unsent], 0
        if self._posted and self._posted[0].decided.is_set():
            self._read_decision()
        if self._in_flight:
            reduction = self._in_flight[0].reduction
            if reduction is None or reduction.is_over:
                self._apply(before=math.inf)

    @override
    def pause(self) -> None:
        """Wait until the other ranks can see whether this one has posted; :meth:`resume` completes the round.

        To cancel it here would prevent all rounds of a run that has a barrier in every step.
        """
        if self._posted:
            self._wait(self._posted[0].looked)

    @override
    def resume(self, barrier: Barrier) -> None:
        """Complete the round if all ranks had posted it before the barrier, and else cancel it."""
        self._settle()
        self._rendezvous.position, self._common_step = (barrier.number, 0), barrier.clock
        if not self._in_step:
            self._timer.interrupt(time.monotonic())
        if self._coordinator.actions.synchronous:
            super().resume(barrier)

    @override
    def finish(self) -> None:
        self._settle()
        self._apply(before=math.inf)

    @override
    def expect_rest(self, batches: float) -> None:
        self._timer.to_blocking_sync = batches

    @override
    def post_blocking_sync(self) -> None:
        codec = codec_at(self._timer.request) if self._timer.request else codec_for(self.wire_dtype)
        tensors = self._tracked_parameters()
        if tensors and not keeps_residual(codec):
            self._arrive(tensors, is_blocking=not (self._timer.request is None and self._timer.code))

    @override
    def expect_adoption(self) -> None:
        if self.step == self._adopted_at:
            return
        self._final_code = self._timer.final_request(self.step - self._adopted_at)
        if self._final_code and not self._adopted_at:
            log.warning(
                "The final model leaves out updates that sign compression has not sent yet, because sending them from"
                " rank %d would take more than %.0f %% of the training time. This mostly affects rarely used weights,"
                " such as embeddings. To include them, train longer or set `wire_dtype='int4'`.",
                self.rank,
                100 * FINAL_SHARE,
            )
        self._adopted_at = self.step

    @override
    def reference(self) -> Reference:
        code = self._timer.request if self._final_code is None else self._final_code
        return (self._state.global_parameters, codec_at(code)) if code else super().reference()

    @override
    def consensus(self, module: nn.Module) -> Consensus:
        return Consensus(module, watches=self._timer.chooses_code)

    @override
    def lend(self, nbytes: int) -> Tensor | None:
        return None if self._posted else super().lend(nbytes)

    @override
    def discard(self) -> None:
        super().discard()
        self._unsent, self._entry = [0] * PARTS, None

    @override
    def consensus_weight(self) -> float:
        return weight_of(self._samples)

    @override
    def state_dict(self) -> dict[str, Any]:
        if self._state.global_parameters:
            self._tracked_parameters()
        # a fixed period continues from a step that all ranks share
        for_fixed = {"common_step": self._common_step}
        own = {
            "samples": self._samples,
            "unsent": list(self._unsent),
            "entry": self._entry,
            "code": self._timer.request,
        }
        return super().state_dict() | for_fixed | own

    @override
    def state_to_join(self) -> dict[str, Any]:
        position = {"rendezvous": list(self._rendezvous.position), "number": self._number}
        return super().state_to_join() | position | {"samples": 0, "unsent": [0] * PARTS, "entry": None}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self.step = int(state["step"])
        self._timer = Timer(self.world_size, chooses_code=self._timer.chooses_code, votes=self._timer.votes)
        self._sized = None
        if self._timer.chooses_code and state.get("code") is not None:
            self._timer.request = state["code"]
        self._entry = state.get("entry")
        self._adopted_at = 0
        self._final_code = None
        self._unsent = list(state.get("unsent", [0] * PARTS))  # a fixed period has none
        if self._entry is not None:
            self._entry = self._entry | {"posted": None}  # by another process
        if "rendezvous" in state:
            self._rendezvous.position = tuple(state["rendezvous"])
            self._number = int(state["number"])

    @override
    def salvage(self) -> dict[str, Any] | None:
        self._rendezvous.close()
        round_ = self._posted[1] if self._posted else None
        if round_ is not None and round_.members:  # its all-reduce has begun
            self._in_flight.append(round_)
        self._posted = None
        return super().salvage()

    @override
    def close(self) -> None:
        self._rendezvous.close()
        self._posted = None
        super().close()

    # -- a round ------------------------------------------------------------------------------------------------------

    @override
    def _tracked_parameters(self) -> dict[str, Tensor]:
        tensors = super()._tracked_parameters()
        if is_unchanged(tensors, self._sized):
            return tensors
        if self._timer.chooses_code and any(map(Tensor.is_complex, tensors.values())):
            log.warning("`wire_dtype='auto'` keeps 4 bits, because complex parameters have no signs.")
            self._timer = Timer(self.world_size, votes=self._timer.votes)
        self._timer.elements = sum(map(Tensor.numel, tensors.values())) if self._state.step.is_plain else 0
        self._sized = tensors
        return tensors

    def _arrive(self, tensors: dict[str, Tensor], is_blocking: bool = False) -> None:
        """Post a round. Parameters that were added to the run get common global values in one of their own."""
        watch = Stopwatch(next(iter(tensors.values())).device)
        self._restart_edited(tensors)
        new = {name: self._state.global_parameters[name] for name in tensors if name in self._new.names}
        shapes = {name: tensor.shape for name, tensor in tensors.items()}
        first, end = WHOLE if is_blocking or new else self._timer.next_range()
        rows = None if (first, end) == WHOLE else rows_of(shapes, first, end, PARTS)
        if not rows:  # also if one row is longer than the range
            (first, end), rows = WHOLE, None
        code = 0 if is_blocking or new else self._timer.code
        samples = max(self._unsent[first:end])
        self._scale = PARTS / (end - first)
        for part in self._runner.buffers.keys() - {0}:  # from a resume
            del self._runner.buffers[part]
        round_ = None if new else self._prepare(0, tensors, weight_of(samples), rows, code)
        if round_ is not None:
            round_.is_blocking = is_blocking
        content = zlib.crc32(repr((list(tensors), list(new), round_ and sorted(round_.averaged))).encode())
        report = self._timer.report() | {"samples": samples, "at": self.step, "content": content}
        report |= {"range": [first, end], "code": code, "round_trip": self._rendezvous.round_trip}
        begin = partial(self._begin, round_, new, current_stream(self._state.home))
        self._posted = self._rendezvous.arrive(report, begin), round_
        self._entry = {"posted": self._made, "own_samples": list(self._unsent)}
        self._entry |= {} if rows is None else {"range": [first, end], "rows": rows}
        self._entry |= {"code": code} if code else {}
        seconds = watch.seconds()
        self._timer.steps = 0
        self._timer.own = seconds * self._scale
        self.stats.mix_seconds += seconds

    def _begin(self, round_: Round | None, new: Mapping[str, Tensor], stream: Any, reports: Reports) -> None:
        """Start the all-reduce after the work of ``stream``; called in the helper thread, once all have posted."""
        if not _agree(reports):
            return
        step = max(report["at"] for report in reports.values())
        members = dict(reports.keys())
        number, self._number = self._number, self._number + 2
        if round_ is None:
            with beside_training(self._state.home, after=stream):
                self._new.make_common(new, step, number, members)
        else:
            round_.step = step
            # the weights are all 0 if the only ranks that had trained were lost before a blocking sync
            weights = [weight_of(report["samples"]) for report in reports.values()]
            total = sum(weights) or 1
            round_.scale = len(reports) / total
            round_.weights = [weight / total for weight in weights]
            self._send(round_, members, number)

    def _read_decision(self) -> None:
        """Continue after the rendezvous: the round is in flight, or it is due again."""
        if self._posted is None:
            return
        arrival, round_ = self._posted
        if isinstance(arrival.error, Silent):
            Blame(self._coordinator, self.step).explain(arrival.error.rank, arrival.error)
        self._coordinator.check()
        if arrival.error is not None:
            raise arrival.error
        reports, self._posted = arrival.reports, None
        if not reports or (round_ is None and _agree(reports)):
            self._timer.steps += LEAST_STEPS
            return
        self._timer.met(arrival.when, list(reports.values()), arrival.report)
        self._mismatches = 0 if _agree(reports, ["content"]) else self._mismatches + 1
        if self._mismatches == 2:  # once is usual, if ranks unfreeze parameters at their own pace
            log.warning(
                "Rounds are left out at step %d, because the replicas train different parameters. Unfreeze and add"
                " parameters on all ranks at the same time, such as the start of an epoch.",
                self.step,
            )
        if round_ is not None and self._entry is not None and _agree(reports):
            samples = [report["samples"] for report in reports.values()]
            self._entry |= {"step": round_.step, "ranks": list(round_.members), "samples": samples}
            self._in_flight.append(round_)

    def _wait(self, event: threading.Event) -> None:
        start = time.perf_counter()
        deadline = self._coordinator.deadline()
        while not self._coordinator.wait(event, time.monotonic() + POLL):
            if self._coordinator.is_overdue(deadline):
                raise TimeoutError(
                    f"rank {self.rank} got no decision on the round of step {self.step} within `timeout`"
                )
        self.stats.wait_seconds += time.perf_counter() - start

    @override
    def _settle(self) -> None:
        if self._posted:
            self._posted[0].cancels.set()
            self._wait(self._posted[0].decided)
            self._read_decision()
        super()._settle()

    @override
    def _receive(self, round_: Round) -> bool:
        reduction = round_.reduction
        received = super()._receive(round_)
        if received and reduction is not None:
            self._timer.note_transfer(reduction.seconds, self._scale)
            self._timer.note_link((self._entry or {}).get("code", 0), _first_bytes(round_), reduction.first_seconds)
        return received

    @override
    def _leave_out(self, round_: Round) -> None:
        super()._leave_out(round_)
        if round_.nonfinite:
            self._unsent = [0] * PARTS

    @override
    def _move(self, round_: Round) -> None:
        before = self.stats.mix_seconds
        super()._move(round_)
        self._timer.own += (self.stats.mix_seconds - before) * self._scale
        if (entry := self._entry) is not None:
            self.record.append(entry | {"applied": self._made})
            sent = self.record[-1].pop("own_samples")
            for eighth in range(*entry.get("range", WHOLE)):
                self._unsent[eighth] -= sent[eighth]
        self._entry = None


def _first_bytes(round_: Round) -> int:
    """Return the bytes of a round's first swap as the timer counts them: as if each rank were a node.

    The two levels save the same share of the bytes between nodes with any code, so the link only seems faster.
    """
    layout = round_.buffers.layout
    ranks = len(round_.members)
    to_each = layout.nbytes if keeps_residual(layout.codec) else part_bytes(layout.nbytes, ranks, layout.unit)
    return (ranks - 1) * to_each


def _agree(reports: Reports, on: Sequence[str] = ("content", "range", "code")) -> bool:
    """Whether all replicas have posted the same parameters, and the same range of them in the same code."""
    return len({repr([report[name] for name in on]) for report in reports.values()}) == 1
