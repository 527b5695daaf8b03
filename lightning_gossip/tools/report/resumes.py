"""Finds the run folders that continue each other, because a resume has logged into a new version."""

from collections.abc import Iterable, Sequence

from lightning_gossip.tools.event_files import Run
from lightning_gossip.tools.report.groups import are_one_experiment


def chains_of(runs: Iterable[Run], shown: Sequence[str] | None) -> list[list[Run]]:
    """Return each run that continues no other one, followed by those that continue it.

    Several experiments may start from one checkpoint. So a resume only continues a run with its own seed and settings,
    and never replaces steps of a run that has finished.

    Args:
        shown: the only settings that count; None for all.
    """
    chains = {run: [run] for run in runs}
    recorded = [run for run in chains if run.has_finished is not None]
    started: list[list[Run]] = []
    for run in sorted(recorded, key=lambda run: run.fits[0].start["time"]):
        continued = next((chain for chain in reversed(started) if _continues(run, chain, shown)), None)
        if continued is None:
            started.append(chains[run])
        else:
            continued += chains.pop(run)
    return list(chains.values())


def _continues(run: Run, chain: Sequence[Run], shown: Sequence[str] | None) -> bool:
    resume = run.fits[0]
    last = chain[-1].fits[-1]
    # Lightning saves a checkpoint at the end of a batch before it counts that batch's step
    if last.has_finished and resume.start["step"] + 1 < last.updates:
        return False
    has_its_checkpoint = any(resume.continues(fit) for earlier in chain for fit in earlier.fits)
    return has_its_checkpoint and are_one_experiment(run, chain[-1], shown)
