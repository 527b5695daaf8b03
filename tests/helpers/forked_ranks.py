"""Run ranks as forks of the test process, with torch's default group between them or with a program of this package."""

import gc
import multiprocessing
import os
import runpy
import sys
import traceback
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from lightning.fabric.utilities.rank_zero import _get_rank, rank_zero_only

from helpers.ports import free_port
from helpers.waiting import LIMIT


def run_processes(
    folder: Path, world_size: int, body: Callable[[int], Any], expect_errors: bool = False, timeout: float = LIMIT
) -> list[Any]:
    """Call ``body`` with each rank, in its own process; return the results, or raise the first error.

    If errors are expected, they are returned as text.
    """
    port, connected = free_port(), multiprocessing.get_context("fork").Barrier(world_size)

    def become(rank: int) -> None:
        torch.set_num_threads(1)
        try:
            dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=world_size)
            connected.wait(timeout)  # else one rank may destroy the group while another still connects
            result = ("returned", body(rank))
            if dist.is_initialized():
                dist.destroy_process_group()
        except BaseException:  # noqa: BLE001 - given to the caller
            result = ("raised", traceback.format_exc())
        torch.save(result, folder / f"process_{rank}.pt")

    assert None not in (codes := fork(become, world_size, timeout)), f"ranks hang: {codes}"
    results = [torch.load(folder / f"process_{rank}.pt", weights_only=False) for rank in range(world_size)]
    for kind, value in results:
        assert expect_errors or kind == "returned", value
    return [value for _, value in results]


def run_program(folder: Path, program: Path, arguments: list[Any], world_size: int, **environment: str) -> list[str]:
    """Run a program on already started ranks, with torch's environment variables; return rank 0's output lines."""
    port = free_port()

    def become(rank: int) -> None:
        torch.set_num_threads(1)
        os.environ.update(environment, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), WORLD_SIZE=str(world_size))
        set_launch_variables(RANK=rank, LOCAL_RANK=rank, LOCAL_WORLD_SIZE=world_size)
        os.environ["CUDA_VISIBLE_DEVICES"] = ""  # the examples would take the GPUs, which a fork may not use
        vars(sys)["argv"] = [str(program), *map(str, arguments)]
        sys.path.insert(0, str(program.parent))
        os.chdir(folder)
        with open(folder / f"printed_{rank}.txt", "w", buffering=1) as file, redirect_stdout(file):
            runpy.run_path(str(program), run_name="__main__")

    assert fork(become, world_size) == [0] * world_size
    return (folder / "printed_0.txt").read_text().splitlines()


def set_launch_variables(**variables: Any) -> None:
    """Set environment variables in a fork, as if a launcher had started it with them.

    Lightning reads the rank when it is imported, so every fork would act as rank 0 until its Trainer starts.
    """
    os.environ.update({name: str(value) for name, value in variables.items()})
    rank_zero_only.rank = _get_rank() or 0


def fork(become: Callable[[int], None], world_size: int, timeout: float = LIMIT) -> list[int | None]:
    """Call ``become`` with each rank in a fork; return the exit codes, or None for a rank that hung and was killed."""
    gc.collect()  # otherwise the ranks would destroy objects of earlier tests, whose threads a fork does not have
    context = multiprocessing.get_context("fork")
    ranks = [context.Process(target=become, args=(rank,)) for rank in range(world_size)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(timeout)
    codes = [process.exitcode for process in ranks]
    for process in ranks:
        process.kill()
        process.join()
    return codes
