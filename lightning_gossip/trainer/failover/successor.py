"""Stops the run once if the training script fails on a successor.

An exception usually ends only its rank. But if a script prepares something under ``is_global_zero`` and uses it later,
every successor fails in turn, until no rank is left.
"""

import traceback
from functools import partial

from lightning_gossip.coordination.faults import is_disconnection, is_local_fault
from lightning_gossip.coordination.watchdog import NoProgress
from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.trainer.internals.names import pl

_LIBRARIES = ("lightning", "pytorch_lightning", "lightning_gossip", "torch")


def stop_run_on_script_errors(trainer: pl.Trainer, membership: ElasticMembership) -> None:
    """Let an error of the script end the run on all ranks, once this rank has become a successor."""

    def after_barrier(before: tuple[int, ...]) -> None:
        if trainer.is_global_zero and before[0] != trainer.global_rank:
            membership.why_run_ends = partial(explain, trainer.global_rank, before[0])

    membership.after_barriers.append(after_barrier)


def explain(rank: int, lost: int, error: BaseException) -> str | None:
    """Return why ``error`` on the successor of ``lost`` ends the run; None if another rank may well succeed."""
    is_of_node = is_local_fault(error) or is_disconnection(error) or isinstance(error, NoProgress)
    if not isinstance(error, Exception) or is_of_node:
        return None
    hook = _hook_of(error)
    if hook is None:
        return None
    if hook.endswith("_step") and isinstance(error, RuntimeError):  # third-party kernels word their errors freely
        return None
    return (
        f"`{hook}` raised {type(error).__name__} ({error}) after rank {rank} took over `is_global_zero` from rank"
        f" {lost}. The run stops, because the next rank would likely fail in the same way. If the hook needs a file or"
        " other state that only the first rank 0 has set up, create that state when it is first used, and open files"
        " in append mode."
    )


def _hook_of(error: Exception) -> str | None:
    """Return the outermost method of the script's callbacks or module in the traceback."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        owner = frame.f_locals.get("self")
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if isinstance(owner, (pl.Callback, pl.LightningModule)) and package not in _LIBRARIES:
            return f"{type(owner).__name__}.{frame.f_code.co_name}"
    return None
