"""Count what one round costs on the mock GPU, for the 272 tensors of SmolLM2 (135 M parameters, N bytes).

    python -m benchmarks.gpu.counts --results-dir logs/results  # three minutes; needs a C++ compiler
    python -m benchmarks.gpu.counts --table  # print the stored results

The counts cover all threads of one of two ranks, and the steps between two rounds, in each of which the script
launches one kernel. Tensors, chunks and buffers are 16 times smaller than real ones, which keeps the numbers of calls.
"""

import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from torch import nn
from torch.utils.data import DataLoader

from benchmarks import RESULTS
from benchmarks.gpu.setups import DEFAULTS_AND_RECIPES, Line
from benchmarks.shared import mock_gpu
from benchmarks.shared.mock_gpu.streams import counts
from benchmarks.shared.options import listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append_missing, read
from benchmarks.shared.tables import show
from benchmarks.shared.trainer import make_trainer, quieten
from lightning_gossip import DownpourStrategy
from lightning_gossip.replica.snapshots import chunks

LAYER = [576 * 576] * 2 + [192 * 576] * 2 + [1536 * 576] * 3 + [576] * 2
SMOLLM2 = [49152 * 576, *LAYER * 30, 576]
"""The sizes of its tensors."""

MEMORY = {"room": 2**36, "full": 0}
"""Bytes that the device reports to have."""

_RANKS = 2
_BEFORE = 8
"""Least number of steps before the counted ones; they include the checks and decisions of a run's start."""
_TIME_LIMIT = 900.0


class _Counted(pl.LightningModule):
    """Repeats the update of its first step, and saves the counts of one round on rank 0."""

    def __init__(self, sizes: list[int], line: Line, file: Path) -> None:
        super().__init__()
        self.weights = nn.ParameterList(map(torch.randn, sizes))
        self.automatic_optimization = False
        self.first = max(2, -(-_BEFORE // line.period)) * line.period + line.delay
        self.last = self.first + line.period
        self._file = file
        self._before: dict[str, Counter[str]] = {}

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), foreach=True)

    def training_step(self, batch: Any) -> None:
        for weight in self.weights if self.global_step == 0 else ():
            weight.grad = torch.full_like(weight, 1 + self.global_rank)
        self.optimizers().step()

    def on_train_batch_end(self, *_: Any) -> None:
        strategy = self.trainer.strategy
        if isinstance(strategy, DownpourStrategy):
            strategy.exchange.discard()  # waits for the server, so that the next step applies its answer
        now = {thread: counts[thread].copy() for thread in ("training", "other")}
        if self.global_step == self.first:
            self._before = now
        if self.global_step == self.last and self.global_rank == 0:
            torch.save({thread: dict(now[thread] - self._before[thread]) for thread in now}, self._file)


def count(line: Line, memory: int, scale: int = 16) -> dict[str, float]:
    """Return the counts of one round on a device with ``memory`` bytes; bytes are multiples of the model's size."""
    sizes = [size // scale for size in SMOLLM2]
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "counts.pt")
        mock_gpu.run(partial(_train, _Counted(sizes, line, file), line, memory, scale), _TIME_LIMIT)
        by_thread = torch.load(file)
    training = Counter(by_thread["training"])
    total = training + Counter(by_thread["other"])
    nbytes = 4 * sum(sizes)
    return {
        "bus": sum(number for name, number in total.items() if "bytes to" in name) / nbytes,
        "host": total["bytes on the host"] / nbytes,
        "launches": total["kernels"] + total["copies"],
        "waits": total["waits"],
        "training_waits": training["waits"],
    }


def _train(module: _Counted, line: Line, memory: int, scale: int) -> None:
    quieten()
    mock_gpu.use_chunks_of(chunks.DEVICE_CHUNK // scale)
    mock_gpu.set_memory(memory)
    strategy = line.strategy(start_method="fork")
    trainer = make_trainer(accelerator=mock_gpu.Accelerator(), devices=_RANKS, strategy=strategy, max_epochs=1)
    trainer.fit(module, DataLoader(range(module.last), collate_fn=len))


def _lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    for row in rows:
        bus = f"{float(row['bus']):.2f} N"
        host = f"{float(row['host']):.2f} N"
        yield row["setup"], row["memory"], bus, host, row["launches"], row["waits"], row["training_waits"]


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    names = list(DEFAULTS_AND_RECIPES)
    parser.add_argument("--setups", type=listed(one_of(names)), default=names, help="the strategies")
    add_results_options(parser, RESULTS / "gpu_counts.csv")
    args = parser.parse_args(arguments)
    for name in () if args.table else args.setups:
        for memory, nbytes in MEMORY.items():
            measure = partial(count, DEFAULTS_AND_RECIPES[name], nbytes)
            append_missing(args.out, {"setup": name, "memory": memory}, measure)
    head = "set-up", "GPU", "across the bus", "read on the host", "kernels and copies", "waits", "… in training"
    show("One round", head, _lines(read(args.out)))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
