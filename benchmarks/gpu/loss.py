"""The final loss of a GPT of 14 M parameters with every default and recipe, beside DDP, on real ranks that share GPUs.

    python -m benchmarks.gpu.loss --data-dir DIR --results-dir logs/results  # exits with status 2 if there is no GPU
    python -m benchmarks.gpu.loss --rehearse --steps 20 --results-dir logs/results  # on the CPU, with a tiny model
    python -m benchmarks.gpu.loss --table  # print the stored results

All runs of a seed train on the same windows of text, each once. benchmarks/gpu/README.md has the method.
"""

import argparse
import logging
import sys
import tempfile
import warnings
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import torch
from common.image_data import DataNotFoundError
from common.language_model import SIZES, LanguageModel, Size
from common.text_data import EVALUATION_BATCH, WindowLoader, corpus, print_sources, split

from benchmarks import RESULTS
from benchmarks.from_scratch.ratios import grouped
from benchmarks.shared.machine import names_of_gpus
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.recommended import ADAM_LR, WITHOUT_MOMENTUM
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append_missing, find, read
from benchmarks.shared.tables import show, spread
from benchmarks.shared.trainer import make_trainer, quieten
from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy, NotFinite

MODELS = {"gpt-14m": Size(layers=8, width=384, heads=6, context=256, lr=1e-3), "tiny": SIZES["nano"]}
DEFAULTS = {
    "gossip": ElasticGossipStrategy,
    "local-sgd": LocalSGDStrategy,
    "diloco": DiLoCoStrategy,
    "downpour": DownpourStrategy,
}
STRATEGIES = DEFAULTS | WITHOUT_MOMENTUM
SETUPS = ["ddp", *STRATEGIES]
HELD_OUT = 1024
"""The most windows that a model is evaluated on."""
SETTING = ("model", "text_bytes", "ranks", "batch_size", "steps", "lr")


@dataclass(frozen=True)
class Run:
    """The settings of a run, which identify its row. ``--help`` describes them."""

    model: str
    text_bytes: int
    ranks: int
    batch_size: int
    steps: int
    lr: float
    setup: str
    seed: int

    @property
    def processes(self) -> int:
        """The number of processes. DDP is one process with all ranks' batches, which is the same arithmetic."""
        return 1 if self.setup == "ddp" else self.ranks


class Text(pl.LightningDataModule):
    """Gives each process its part of every step's windows, and all held-out windows.

    Raises:
        ValueError: if the text is too short for the run.
    """

    def __init__(self, run: Run, file: Path) -> None:
        super().__init__()
        context = MODELS[run.model].context
        self._loader = partial(WindowLoader, np.memmap(file, np.uint8, mode="r"), context=context)
        train, validation, _ = split((run.text_bytes - 1) // context)
        needed = run.steps * run.ranks * run.batch_size
        if len(train) < needed or not len(validation):
            raise ValueError(
                f"{run.text_bytes:,} bytes of text have {len(train):,} training windows and {len(validation):,}"
                f" held-out ones, and the run needs {needed:,} and 1: pass more text with --data-dir, or fewer --steps"
            )
        order = torch.randperm(len(train), generator=torch.Generator().manual_seed(run.seed))
        self._batches = train[order[:needed]].view(run.steps, run.processes, -1)
        self._held_out = validation[:: -(-len(validation) // HELD_OUT)]

    def train_dataloader(self) -> WindowLoader:
        own = self._batches[:, self.trainer.global_rank]
        return self._loader(own.flatten(), batch_size=own.shape[1])

    def val_dataloader(self) -> WindowLoader:
        return self._loader(self._held_out, batch_size=EVALUATION_BATCH)


def fit(run: Run, text: Text, has_gpu: bool) -> float:
    """Train on this rank, and return the consensus model's held-out loss; NaN if the run has diverged."""
    quieten()
    warnings.filterwarnings("ignore", message=".*sync_dist=True")  # each rank evaluates all held-out windows
    logging.getLogger("lightning_gossip").setLevel(logging.WARNING)
    torch.set_num_threads(1)
    pl.seed_everything(run.seed, verbose=False)
    is_recipe = run.setup in WITHOUT_MOMENTUM
    lr, beta = (ADAM_LR * run.lr, 0.0) if is_recipe else (run.lr, 0.9)
    options: dict[str, Any] = {"accelerator": "cuda", "precision": "bf16-mixed"} if has_gpu else {}
    if run.setup == "ddp":
        options["devices"] = 1
    else:
        options["strategy"] = STRATEGIES[run.setup](replicas_per_node=run.ranks)
    trainer = make_trainer(max_epochs=1, **options)
    try:
        trainer.fit(_Clipped(MODELS[run.model], lr, beta), text)
    except NotFinite:
        return float("nan")
    return trainer.callback_metrics["val_loss"].item()


class _Clipped(LanguageModel):
    def on_before_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        torch.nn.utils.clip_grad_norm_(self.parameters(), 1.0)  # the Trainer refuses to clip for a fused AdamW


def measure(run: Run, text: Text, gpus: list[str], seconds: float) -> dict[str, Any]:
    """Return the measured columns of a run."""
    losses = run_ranks(run.processes, partial(fit, run, text, bool(gpus)), seconds)
    return {"loss": losses[0], "device": gpus[0] if gpus else "CPU"}


def over_ddp(rows: list[Row], setup: str) -> list[float]:
    """Return a set-up's loss over DDP's for each seed that both have, among the rows of one setting."""
    ddp = {row["seed"]: float(row["loss"]) for row in find(rows, {"setup": "ddp"})}
    return [float(row["loss"]) / ddp[row["seed"]] for row in find(rows, {"setup": setup}) if row["seed"] in ddp]


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield each set-up of one setting, with the mean and the range over its seeds."""
    for setup in SETUPS:
        if losses := [float(row["loss"]) for row in find(rows, {"setup": setup})]:
            yield setup, str(len(losses)), spread(losses, ".3f"), spread(over_ddp(rows, setup), ".3f")


def measure_missing(args: argparse.Namespace, gpus: list[str]) -> None:
    """Append the runs that the results lack."""
    model = "gpt-14m" if gpus else "tiny"
    with tempfile.TemporaryDirectory() as folder:
        file = corpus(args.data_dir, args.text_bytes, Path(folder))
        print_sources(file)
        for seed, lr, setup in product(args.seeds, args.lrs, args.setups):
            run = Run(model, file.stat().st_size, args.ranks, args.batch_size, args.steps, lr, setup, seed)
            append_missing(args.out, asdict(run), partial(measure, run, Text(run, file), gpus, args.seconds))


def main(argv: list[str] | None = None) -> int:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--rehearse", action="store_true", help="run on the CPU, with the tiny model")
    add("--data-dir", type=Path, help="a file or a folder of text, as for examples/gpt.py; None: Python's own library")
    add("--text-bytes", type=at_least(1), default=100_000_000, help="the most text that is read")
    add("--setups", type=listed(one_of(SETUPS)), default=SETUPS, help="DDP, the defaults and the recipes")
    add("--lrs", type=listed(float), default=[5e-4, 2e-3], help="DDP's peak learning rates; the recipes take half")
    add("--ranks", type=at_least(2), default=4, help="the number of replicas")
    add("--batch-size", type=at_least(1), default=8, help="windows of each rank in a step")
    add("--steps", type=at_least(1), default=1000, help="steps of each rank")
    add("--seeds", type=listed(int), default=[0], help="seeds of the initial weights and the data order")
    add("--seconds", type=float, default=1800.0, help="time limit of a run")
    add_results_options(parser, RESULTS / "gpu_loss.csv")
    args = parser.parse_args(argv)
    if not args.table:
        gpus = [] if args.rehearse else names_of_gpus()
        if not (gpus or args.rehearse):
            print("torch finds no GPU, so nothing was measured. `--rehearse` runs on the CPU.", file=sys.stderr)
            return 2
        try:
            measure_missing(args, gpus)
        except (DataNotFoundError, ValueError) as error:
            parser.error(str(error))
    for rows in grouped(read(args.out), *SETTING):
        title = "{model}: {ranks} ranks, {steps} steps of {batch_size}, lr {lr}".format(**rows[0])
        show(title, ("set-up", "seeds", "held-out loss", "÷ DDP's"), lines(rows))
    if not args.table:
        report_if_all_skipped(args.out)
    return 0


if __name__ == "__main__":
    sys.exit(main())
