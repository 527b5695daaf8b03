"""The name of a run, by which its store refuses the processes of other runs. It prevents mistakes, not attacks."""

import os

from torch.distributed import Store

RUN = "LIGHTNING_GOSSIP_RUN"
"""Environment variable with the name of the run; by default the launcher's name for it."""

_KEY, _UNNAMED = "lightning_gossip/run", "none"  # as torchrun calls a run without `--rdzv-id`
_GIVEN = "lightning_gossip/run_is_given"  # set if the name is that of `RUN`


def run_name(world_size: int = 1) -> str:
    """Return the name of this process's run. A launcher's name counts only if it has started all ranks."""
    if name := os.environ.get(RUN):
        return name
    for variable, started in (("TORCHELASTIC_RUN_ID", "WORLD_SIZE"), ("SLURM_JOB_ID", "SLURM_STEP_NUM_TASKS")):
        if name := os.environ.get(variable):
            return name if int(os.environ.get(started, 0)) >= world_size else _UNNAMED
    return _UNNAMED


def enter(store: Store, name: str) -> None:
    """Reserve an unused store for the run ``name``.

    A process without a name may enter a run that only its launcher has named, to replace a lost rank from a shell.

    Raises:
        RuntimeError: if it belongs to another run.
    """
    owner = store.compare_set(_KEY, "", name).decode()
    if owner == os.environ.get(RUN):
        store.set(_GIVEN, "1")
    if owner != name and (name != _UNNAMED or store.check([_GIVEN])):
        raise RuntimeError(
            f"the store belongs to the run {owner!r}, but this process to {name!r}."
            f" Give each run its own MASTER_PORT, or set {RUN}={owner} to join that run"
        )
