"""Store what ``save`` writes in plain loops: ``python tests/compatibility/write_loops.py NAME``.

``stored/loops_<NAME>.zip`` gets a folder for each kind of loop, saved in the middle of a round, and ``<kind>.pt`` with
the final replicas. Outside ``ROUNDED``, no number is ever rounded, as in ``write_examples.py``. Put the package that is
to write them first on ``PYTHONPATH``, and ``tests`` after it.
"""

import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from helpers.forked_ranks import run_processes
from torch import Tensor, nn
from write_examples import STORED, copied, is_exact

from lightning_gossip import DiLoCo, Gossip, LocalSGD

SAVED_AFTER, STEPS = 9, 18
ROUNDS: dict[str, Any] = {"period": 4, "delay": 3}

LOOPS: dict[str, Callable[[nn.Module], Any]] = {
    "gossip": lambda module: Gossip(module, **ROUNDS),
    "local_sgd": lambda module: LocalSGD(module, **ROUNDS),
    "diloco": lambda module: DiLoCo(
        module, **ROUNDS, outer_lr=0.5, outer_momentum=0.5, wire_dtype=None, outer_warmup=0
    ),
}

ROUNDED: dict[str, Callable[[nn.Module], Any]] = {
    f"outer_{codec}": partial(Gossip, **ROUNDS, outer_momentum=0.8, wire_dtype=codec) for codec in ("int8", "int4")
}
"""Gossip's recipe, whose numbers are not exact."""


def train(folder: Path, kind: str, resume: bool = False) -> list[dict[str, Tensor]]:
    """Train on two ranks and return their replicas. Save to ``folder/kind`` on the way, or resume from there."""

    def body(rank: int) -> dict[str, Tensor]:
        torch.manual_seed(rank)
        module = nn.Linear(3, 1, bias=False, dtype=torch.float64)
        nn.init.constant_(module.weight, 0.5)
        optimizer = torch.optim.SGD(module.parameters(), lr=0.125, momentum=0.5)
        with (LOOPS | ROUNDED)[kind](module) as replicas:
            done = replicas.load(folder / kind, optimizer=optimizer)["done"] if resume else 0
            for step in range(done + 1, STEPS + 1):
                with replicas.step():
                    optimizer.zero_grad()
                    module(torch.randint(-2, 3, (3,)) + module.weight.detach().sign()).sum().backward()
                    optimizer.step()
                if step == SAVED_AFTER:
                    replicas.save(folder / kind, optimizer=optimizer, done=step)
            return copied(module)

    return run_processes(folder, 2, body)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        kept = Path(temporary)
        for each in LOOPS | ROUNDED:
            ended = train(kept, each)
            assert each in ROUNDED or all(is_exact(value) for replica in ended for value in replica.values())
            torch.save(ended, kept / f"{each}.pt")
        for result in kept.glob("process_*.pt"):
            result.unlink()
        shutil.make_archive(str(STORED / f"loops_{sys.argv[1]}"), "zip", kept)
