"""Which start method works in this process: a notebook needs fork, and popen does not mix with the others.

With popen, every rank runs the whole script, and keeps its process group until the script ends. Spawn and fork start
new ranks for each call of the Trainer.
"""

import errno
import os
import socket
from dataclasses import replace
from functools import cache
from typing import Any

import torch.distributed as dist

from lightning_gossip.coordination.store import server as run_store
from lightning_gossip.host import addresses, systems
from lightning_gossip.trainer.internals import ranks
from lightning_gossip.trainer.internals.names import LightningEnvironment, MisconfigurationException, rank_zero_info
from lightning_gossip.trainer.internals.patches import assign
from lightning_gossip.trainer.launch.connecting import check_slurm_tasks
from lightning_gossip.trainer.run_strategy import RunStrategy

# Not "ddp_fork": Lightning's own forks wait forever for OpenMP's threads.
_ADVICE = "Use `start_method='popen'` for all Trainers of the script, or run each `fit` in its own script."

_inherited: list[Any] = []
"""Process groups of the parent of a forked rank. Their destructors would wait for threads that the rank lacks."""


def adapt_to_notebook(strategy: RunStrategy) -> None:
    """In a notebook or an interactive interpreter, replace the default start method by fork, as Lightning does.

    Raises:
        MisconfigurationException: if the ranks cannot be forked. Lightning's own error would recommend DDP.
    """
    method = strategy.options.start_method
    if method == "fork" or not ranks.is_interactive():
        return
    problem = f"`start_method={method!r}` does not work in a notebook or an interactive interpreter."
    if not systems.has_fork():
        raise MisconfigurationException(f"{problem} Windows has no fork: run your code as a script, or use WSL.")
    environment: Any = strategy.cluster_environment
    has_other_ranks = environment.creates_processes_externally and environment.world_size() > 1
    if method != "popen" or has_other_ranks:
        raise MisconfigurationException(
            f"{problem} Pass `{type(strategy).__name__}(start_method='fork')`, or run your code as a script."
        )
    strategy.options = replace(strategy.options, start_method="fork")
    assign(strategy, _start_method="fork")
    _announce_fork()


@cache  # once in a process
def _announce_fork() -> None:
    rank_zero_info("Using `start_method='fork'`, because this is a notebook or an interactive interpreter.")


def prepare_start(strategy: Any, start_method: str) -> None:
    """Make sure that the ranks can connect, before spawn, fork or a fork server starts them.

    Raises:
        ValueError: if SLURM has started too few tasks.
        RuntimeError: if this process is a rank itself, whose process group or port the new ranks would get.
    """
    check_slurm_tasks(strategy.cluster_environment)
    if _has_group_of_one(strategy) and not run_store.is_held():
        # the group's store has the port that Lightning has put into the environment
        os.environ.pop("MASTER_PORT", None)
        assign(strategy.cluster_environment, _main_port=-1)
        return
    inherits_group = start_method == "fork" and dist.is_initialized()
    if inherits_group and max(dist.get_world_size(), strategy.world_size) > 1:
        raise RuntimeError(
            "`start_method='fork'` cannot follow `start_method='popen'` in one script: this process already has a"
            f" process group of {dist.get_world_size()} rank(s), from an earlier Trainer or a launcher, which forked"
            f" ranks cannot use. {_ADVICE}"
        )
    if not inherits_group and _needs_port_of_popen(strategy):
        raise RuntimeError(
            f"`start_method={start_method!r}` and `start_method='popen'` are mixed in one script. Popen runs the whole"
            f" script on each of its ranks, so its local rank {strategy.local_rank} has reached this call, whose ranks"
            f" would need the same port. {_ADVICE}"
        )


def leave_inherited_group(strategy: Any) -> None:
    """In a forked rank, forget the default process group of the parent, so that the ranks create their own."""
    if _has_group_of_one(strategy):
        _inherited.append(dist.group.WORLD)
        dist.destroy_process_group()


def _has_group_of_one(strategy: Any) -> bool:
    """Whether an earlier Trainer has trained in this process alone, so that no other process runs the script."""
    is_local = isinstance(strategy.cluster_environment, LightningEnvironment) and strategy.num_nodes == 1
    return is_local and dist.is_initialized() and dist.get_world_size() == 1


def _needs_port_of_popen(strategy: Any) -> bool:
    """Whether this process is a rank of popen, and the new ranks would meet at the port of that run's store.

    A script that gives each ``fit`` its own port works, although every rank of popen repeats the ``fit``.
    """
    environment = strategy.cluster_environment
    if not isinstance(environment, LightningEnvironment) or not environment.creates_processes_externally:
        return False
    if environment.local_rank() == 0 and not dist.is_initialized():
        return False  # no other rank is known to exist
    if strategy.survives and strategy.num_nodes == 1 and not run_store.is_held():
        return False  # the launcher chooses a free port
    return environment.node_rank() == 0 and _is_taken(environment.main_port)


def _is_taken(port: int) -> bool:
    try:
        socket.create_server((addresses.LOOPBACK, port)).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False
