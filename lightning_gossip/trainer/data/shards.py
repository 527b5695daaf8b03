"""Distribution of the batches of an epoch over ranks: fixed data shards, or load balancing."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from lightning_gossip.batches.learning_rates import LearningRateCheck
from lightning_gossip.batches.sampler import length_of, place_in
from lightning_gossip.exchange.run import Run
from lightning_gossip.trainer.data.batch_sizes import BatchSizes
from lightning_gossip.trainer.data.remaining_batches import TrainingData
from lightning_gossip.trainer.epochs.context import EpochContext
from lightning_gossip.trainer.epochs.decisions import EpochDecisions
from lightning_gossip.trainer.epochs.logged_values import LoggedValues
from lightning_gossip.trainer.epochs.modes import LoadBalanced
from lightning_gossip.trainer.internals import counters, hooks, interruptions, loaders, methods
from lightning_gossip.trainer.internals.names import MisconfigurationException, pl, rank_zero_info
from lightning_gossip.trainer.load_balancing.balancer import LoadBalancer
from lightning_gossip.trainer.load_balancing.eligibility import NO_LENGTH, Placed, choose
from lightning_gossip.trainer.load_balancing.script_analysis import analyze
from lightning_gossip.trainer.options import CommonOptions
from lightning_gossip.trainer.speedup import SpeedupMeter, samples_in

log = logging.getLogger(__name__)

_KEY = "dealing"
"""Key of an epoch's remaining batches in this package's entry in a checkpoint."""

_IN_STEPS = ("reduce", "all_gather", "broadcast", "torchmetrics")
"""Collectives that a module may run in every step."""


class BatchDistribution:
    """Distributes the batches of one ``fit`` on one rank, and takes the decisions that depend on their numbers.

    Args:
        trainer: the Trainer, in ``fit``.
        options: options of the strategy.
        run: of this rank.
        entry: returns this package's entry in the checkpoint that training continues from, if there is one.

    Attributes:
        context, decisions: what the epoch modes use, and their choice; None before :meth:`begin_fit`.
        speedup: measures a run on several nodes, or one whose ranks could run ahead; else None.
        logged_values: reduces what the module logs with ``sync_dist=True``.
        loading: loads the training data.
        sizes: divides the samples among ranks with different batch sizes.
        reason: why every rank takes every step, as a clause; empty with load balancing or a synchronous scheme.
        may_balance: whether the loader would be load-balanced with ``load_balancing=True``.
    """

    def __init__(
        self, trainer: pl.Trainer, options: CommonOptions, run: Run, entry: Callable[[], dict[str, Any] | None]
    ) -> None:
        self._trainer, self._options, self._run, self._entry = trainer, options, run, entry
        self._membership, self._synchronous = run.membership, run.scheme.synchronous
        self.runs_ahead = run.scheme.is_adaptive or not self._synchronous
        self.logged_values = LoggedValues(trainer, run.closing, run.membership, self.runs_ahead)
        self.sizes = BatchSizes(trainer, run.membership, self.runs_ahead and not options.load_balancing, self._resumed)
        self._data = TrainingData()
        run.closing.callback(self._data.begin_loading)  # restores the script's loaders
        self._among: tuple[int, ...] = ()  # the members that share the data of the current epoch
        self._loaded_for: dict[bool, object] = {}  # the processes that share the data, by whether it is for training
        self._donors: tuple[int, list[int | None]] = 0, []  # of a joining rank: the batches taken, and the lengths
        self.context: EpochContext | None = None
        self.speedup: SpeedupMeter | None = None
        self.decisions: EpochDecisions | None = None
        self._placed: Placed = None  # the sampler that Lightning has made for the next loader
        self._own_lengths: list[int | None] = []  # of the script's loaders
        self._resumed_epoch: int | None = None  # set while batches are load-balanced only to end it
        self._has_warned = False
        self._announced: bool | None = None  # whether the last message said that load balancing is on
        self._requested = options.load_balancing
        self.reason = "`load_balancing=False`" if options.load_balancing is False else ""
        self.may_balance = options.replica_size == 1 and self._membership.backend != "nccl"
        self._balancer = self._make_balancer()
        self._is_positioned: Callable[[], bool] | None = None  # set if a resumed epoch skips its trained batches
        self.loading = loaders.TrainingDataSetup(
            trainer, run.closing, self._is_stale, self._begin_loading, self._after_loading
        )

    def _make_balancer(self) -> LoadBalancer | None:
        requested, membership = self._requested, self._membership
        if not (requested or (requested is None and not self._synchronous)) or membership.place.world_size == 1:
            return None
        if membership.backend == "nccl":
            self.reason = "NCCL needs equal numbers of batches"
            if requested:
                raise _cannot_distribute(self.reason, "Set `process_group_backend='gloo'`")
            return None
        loaders.note_placed_samplers(self._trainer, self._run.closing, self._note_sampler)
        return LoadBalancer(self._trainer, self._run, self._resumed, self._initial_ranks)

    def _initial_ranks(self) -> int:
        """Return the number of ranks with which the run began, before any failure or resume."""
        known = 0 if self.context is None else self.context.schedules.initial_ranks
        return known or len(self._membership.members)

    def _resumed(self, key: str = _KEY) -> dict[str, Any]:
        """Return what the checkpoint has left of the current epoch: its queue of batches, or its remaining samples."""
        state: dict[str, Any] = (self._entry() or {}).get(key, {})
        return state if state.get("epoch") == loaders.epoch_of(self._trainer) else {}

    # -- set-up -------------------------------------------------------------------------------------------------------

    def begin_fit(self) -> EpochDecisions:
        """Measure the gain, and install the common decisions."""
        trainer, membership, ends_first = self._trainer, self._membership, self._options.epoch_ends == "first"
        advice = self._advice if self.runs_ahead and trainer.world_size > 1 and not self._requested else None
        if trainer.num_nodes > 1 or advice:
            self.speedup = SpeedupMeter(trainer, self._run, trainer.node_rank, advice)
        if hooks.is_resuming(trainer):
            # load the data for the epoch of the checkpoint, as a replica's state does
            reloads = (self.runs_ahead or self._requested) and "state" not in (self._entry() or {})
        else:  # `estimated_stepping_batches` has loaded the data before there were optimizers and schedulers
            reloads = self.is_balanced and any(membership.gather(analyze(trainer).doubt())) and not self._requested
        if reloads:
            self.loading.reload()
        rates = None
        if self.runs_ahead and not self._requested:
            remedy = "Use `trainer.estimated_stepping_batches` as its length."
            rates = LearningRateCheck(membership.place.connect, membership.place.rank, remedy)
        self.context = EpochContext(
            trainer, self._run, self.logged_values, ends_first, self._balancer, self.speedup, rates
        )
        self.decisions = EpochDecisions(self.context, lambda: self.sizes.begin_epoch(self.is_balanced))
        methods.wrap_iteration_start(trainer, self._run.closing, partial(self._start_iteration, self.decisions))
        if self.speedup is not None or self.runs_ahead:
            methods.wrap_batch_start(trainer, self._run.closing, partial(self._start_batch, self.context))
        return self.decisions

    def skip_trained_batches(self, is_positioned: Callable[[], bool]) -> None:
        """Continue the resumed epoch after its trained batches, unless the loader ``is_positioned`` there already."""
        self._is_positioned = is_positioned
        self.loading.reload()  # sets the epoch of the samplers

    # -- loaders ------------------------------------------------------------------------------------------------------

    def have_members_changed(self, training: bool = False) -> bool:
        """Whether the data for ``training``, or for validation, was loaded for other members; then a collective."""
        if not self._membership.elastic or self.context is None:
            return False
        self._membership.barrier("the distribution of the data")  # even without a loader: a joining rank has none yet
        return self._loaded_for.get(training, self._processes) != self._processes

    @property
    def _processes(self) -> object:
        membership = self._membership
        return "another's" if membership.joining else (membership.members, membership.incarnations)

    def _is_stale(self) -> bool:
        return self.have_members_changed(training=True) or self._resumed_epoch not in (
            None,
            loaders.epoch_of(self._trainer),
        )

    def _begin_loading(self, own: list[Any]) -> None:
        self._own_lengths, self._resumed_epoch = list(map(length_of, own)), None
        self._data.begin_loading()
        self.sizes.begin_loading()
        if self._balancer is not None:
            self._balancer.begin_loading()

    def _after_loading(self) -> None:
        if self.decisions is not None:
            self.decisions.after_loading(self.may_balance, self.sizes.differ)
            self._announce_choice()

    def _announce_choice(self) -> None:
        """Log the automatic choice of load balancing once, and again only if it changes."""
        is_on = self.is_balanced and not self.reason
        if self._requested is not None or self._balancer is None or is_on == self._announced:
            return
        self._announced = is_on
        if is_on:
            rank_zero_info(
                "Dynamic load balancing is on: faster ranks train more batches, because a heuristic found no code that"
                " counts steps. Set `load_balancing=False` to make every rank take every step."
            )
        elif self.reason:
            remedy = " Set `load_balancing=True` to force it on." if self.may_balance and not self.sizes.differ else ""
            rank_zero_info(f"Dynamic load balancing is off, so every rank takes every step: {self.reason}.{remedy}")

    def _note_sampler(self, placed: Placed, loader: Any) -> None:
        self._placed = placed
        if (self._requested or self._resumed()) and length_of(loader) is not None:
            self._set_shard(placed, whole=True)  # before Lightning creates the script's own batch sampler with it

    def _set_shard(self, placed: Placed, whole: bool) -> None:
        members = (self._membership.place.rank,) if whole else self._membership.members
        if placed is not None:
            place_in(placed, len(members), members.index(self._membership.place.rank))

    def distribute(self, loader: Any) -> Any:
        """Return a loader that yields this rank's batches; a collective."""
        self._loaded_for[self._trainer.training] = self._processes
        if not self._trainer.training:
            return loader
        placed, self._placed = self._placed, None
        taken, lengths = self._donors if self._membership.joining else (0, [])
        self._set_shard(placed, whole=False)
        loader = self.sizes.divide(loader, joins_queue=self._membership.joining and not lengths)
        if self.sizes.differ:
            self.reason = "the batch sizes differ"
        elif self._balancer is None:
            self.may_balance &= len(self._own_lengths) == 1 and None not in self._own_lengths
            self.may_balance &= loaders.may_replace_samplers(self._trainer)
        elif not self._data.lengths and self._is_eligible(self._balancer, loader, placed):
            loader, placed = self._balancer.attach(loader, placed, in_turn=self._resumed_epoch is not None), None
        elif len(self._own_lengths) == 1:
            loader = self.sizes.continue_epoch(loader)
        self._set_shard(placed, whole=False)
        self._among = self._membership.members
        return self._data.position_loader(loader, taken, lengths)

    def _is_eligible(self, balancer: LoadBalancer, loader: Any, placed: Placed) -> bool:
        """Decide with all ranks whether they take the batches of the first loader from the queue."""
        trainer, required, lengths = self._trainer, bool(self._requested), self._own_lengths
        saved = bool(self._resumed())
        self._set_shard(placed, whole=True)
        obstacle, doubt, resumes = choose(trainer, self._membership, loader, len(lengths), placed, required, saved)
        is_stream = set(lengths) == {None} and not self._synchronous and loaders.may_be_endless(trainer)
        self.may_balance = is_stream or not obstacle
        if required and is_stream:
            balancer.count_streams()
        self.reason = "" if required and self.may_balance else obstacle or doubt
        if required and self.reason == NO_LENGTH:
            self._warn(
                f"`load_balancing` has no effect on this loader: {NO_LENGTH}. Give it `__len__`, or set `max_steps`."
            )
        elif required and self.reason:
            raise _cannot_distribute(self.reason, "Use one DataLoader over the whole dataset, alike on all ranks")
        elif required and doubt and not self._synchronous:
            self._warn(
                f"With `load_balancing=True` a slow rank passes steps and a fast one repeats some, and {doubt}. Remove"
                " `load_balancing=True` if that must happen once in every step, as under DDP."
            )
        elif doubt and resumes and not (required or obstacle):
            self._resumed_epoch = loaders.epoch_of(trainer)
        return not obstacle and (not self.reason or self._resumed_epoch is not None)

    def _warn(self, message: str) -> None:
        if self._trainer.is_global_zero and not self._has_warned:
            log.warning(message)
        self._has_warned = True

    # -- steps --------------------------------------------------------------------------------------------------------

    def _advice(self, seconds: Mapping[int, float]) -> str:
        """Return a warning if a slow rank holds up equal shards, given the ``seconds`` of each rank's steps."""
        is_even = self.context is not None and self.context.progress.even
        return self.sizes.advice(seconds, self.reason if is_even else "", self.may_balance)

    def _start_iteration(self, decisions: EpochDecisions, start: Callable[[Any], None], fetcher: Any) -> None:
        def start_and_skip(fetcher: Any) -> None:
            start(fetcher)
            if self._is_positioned is not None:
                interruptions.skip_trained_batches(self._trainer, self._is_positioned)

        if self._balancer is not None and isinstance(decisions.mode, LoadBalanced):
            self._balancer.begin_epoch(start_and_skip, fetcher)
        else:
            start_and_skip(fetcher)

    def _start_batch(self, context: EpochContext, hook: Callable[..., None], batch: Any, *others: Any) -> None:
        """Report the learning rates, the samples of the batch, and the batches until the next consensus model."""
        if (
            context.learning_rates is not None
            and self.sizes.are_unequal
            and context.progress.even
            and not context.ends_first
        ):
            context.learning_rates.add(self._trainer.global_step, self._trainer.optimizers)
        hook(batch, *others)
        if self.speedup is None and not self._run.scheme.is_adaptive:
            return
        self._run.exchange.count(samples := samples_in(batch))
        if self.speedup is not None:
            self.speedup.count(samples)
        if context.syncs_before_consensus:
            self._run.exchange.expect_rest(context.until_consensus())

    def before_collective(self, reason: str) -> None:
        """Give every rank the same number of batches if a training step contains a collective."""
        in_batch = self._trainer.training and loaders.is_in_batch(self._trainer)
        if self.context is not None and reason in _IN_STEPS and in_batch and not self._membership.actions.is_running:
            self.context.found_collective(f"`{reason}`")

    @property
    def is_balanced(self) -> bool:
        """Whether the batches of the current epoch are load-balanced."""
        return self._balancer is not None and self._balancer.active

    # -- checkpoints and joining ranks ---------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the remaining batches of the epoch for a checkpoint, the same on all ranks; a collective."""
        state = None if self._balancer is None else self._balancer.state()
        if state is None or self._balancer is None:
            return self.sizes.state()
        return {_KEY: state} | self.sizes.state(state, self._balancer.batches)

    def local_state(self) -> dict[str, Any]:
        """Return :meth:`state` as far as this rank knows it, without a collective."""
        if self._balancer is None or not self._balancer.active:
            return self.sizes.state()
        state = self._balancer.local_state()
        return {} if state is None else {_KEY: state} | self.sizes.state(state, self._balancer.batches)

    def position(self) -> dict[str, Any]:
        """Return this rank's position in the epoch, for a joining rank."""
        return {
            "dealt": list(self._among),
            "taken": counters.counts_of(self._trainer).batches,
            "lengths": [] if self.is_balanced else list(self._data.lengths),
        }

    def continue_at(self, position: Mapping[str, Any]) -> None:
        """Start a joining rank at its donor's position in the epoch."""
        self._donors = position["taken"], position["lengths"]


def _cannot_distribute(why_not: str, remedy: str) -> MisconfigurationException:
    return MisconfigurationException(
        f"`load_balancing=True` needs batches that any rank can load, but {why_not}. {remedy}, or turn it off."
    )
