"""Calls of the Trainer in a rank's process: what happens between an exception and ``Strategy.on_exception``."""

import logging
import math
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_gossip.coordination.stop import DeclaredLost, RunStopped, Stop
from lightning_gossip.exchange.failure import logging_errors
from lightning_gossip.exchange.stats import NotFinite
from lightning_gossip.host.shutdown import announcing_save
from lightning_gossip.trainer.internals import counters, interruptions
from lightning_gossip.trainer.internals.hooks import is_fitting
from lightning_gossip.trainer.internals.names import SIGTERMException, _TunerExitException, pl
from lightning_gossip.trainer.launch.blocked_ranks import interrupting

log = logging.getLogger(__name__)


def call_in_rank(function: partial[Any], trainer: Any, has_hooks: bool, patience: float = math.inf) -> Any:
    """Call a function of the Trainer, and make sure that an exception reaches the run's failure path.

    Args:
        function: the call.
        trainer: the Trainer; None if a script uses the launcher by itself.
        has_hooks: whether Lightning calls ``on_exception`` and ``teardown`` in this process. It does not in the
            processes of spawn and fork.
        patience: seconds after SIGTERM until the call is interrupted, wherever it is.
    """
    if trainer is None:
        return function()
    strategy = trainer.strategy
    try:
        with (
            interruptions.filtering_last_checkpoints(trainer, function, strategy.checkpoints.candidates_for_last),
            interrupting(strategy, patience),
        ):
            return _rerun_after_loss(function, trainer)
    except _TunerExitException:  # how Lightning's tuners end a `fit` that has succeeded
        raise
    except BaseException as error:
        if isinstance(error, NotFinite):
            _advise_on_early_stopping(error, trainer)  # before the other ranks are told the message
        if (run := strategy.current_run) is not None:
            run.steps.explain(error)
            strategy.checkpoints.emergency.before_hooks(error)
            _tell_of_sigterm(run.membership.coordinator.stopped, strategy)
            run.closing.enter_context(announcing_save())
            if has_hooks:
                interruptions.handle_failing_hooks(trainer, run.closing, partial(_end, strategy, error))
        if not has_hooks:
            _end(strategy, error)
        raise


def _tell_of_sigterm(stop: Stop | None, strategy: Any) -> None:
    """Say once on each node which rank has received SIGTERM, because Lightning's exception for it shows nothing."""
    if stop is None or stop.kind != "SIGTERM":
        return
    first = strategy.global_rank - strategy.local_rank
    on_this_node = range(first, first + int(os.environ.get("LOCAL_WORLD_SIZE", strategy.num_processes)))
    speaker = stop.rank if stop.rank in on_this_node else first
    if speaker == strategy.global_rank:
        log.warning("ending: %s", stop)


def _advise_on_early_stopping(error: NotFinite, trainer: Any) -> None:
    """Tell a script that expects ``EarlyStopping`` to end a diverged run how to get to its best checkpoint."""
    if not any(stopper.check_finite for stopper in counters.callbacks_of(trainer, pl.callbacks.EarlyStopping)):
        return
    advice = "catch `NotFinite` and `RunStopped` around `trainer.fit`, and call `trainer.test(ckpt_path='best')`"
    if trainer.strategy.options.start_method != "popen":  # the launching process learns no path from failed ranks
        advice = f"run a script with `start_method='popen'`, {advice}"
    error.advising(
        "This check comes before that of `EarlyStopping(check_finite=True)`. To continue with the best checkpoint,"
        f" {advice}"
    )


def _end(strategy: Any, error: BaseException) -> None:
    strategy.on_exception(error)
    if strategy.current_run is not None:
        with logging_errors("The run could not be closed"):
            strategy.current_run.closing.close()


def _rerun_after_loss(function: Callable[[], Any], trainer: Any) -> Any:
    """Repeat the call if the other ranks declare this process lost during a ``fit``."""
    while True:
        try:
            return _raising_cause(function, trainer)
        except DeclaredLost as lost:
            if not is_fitting(trainer):
                raise
            trainer.strategy.release_for_rejoin(lost, trainer)


def _raising_cause(function: Callable[[], Any], trainer: Any) -> Any:
    """Replace an exception that only follows from a signal, or from the loss of a rank of this replica."""
    try:
        return function()
    except Exception as error:
        run = trainer.strategy.current_run
        if run is not None and run.failure.follows_sigterm(error):
            raise SIGTERMException from error
        if run is not None and run.failure.signals.received == "SIGINT":  # it may have ended the script's subprocesses
            raise KeyboardInterrupt from error
        if is_fitting(trainer) and not isinstance(error, RunStopped):
            trainer.strategy.check_replica(error)
        raise
