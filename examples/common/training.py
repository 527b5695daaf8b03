"""Fit, test and report: the common part of all examples."""

import argparse
import json
import logging
import os
import shlex
import sys
import time
import warnings
from pathlib import Path
from typing import Any, NoReturn, override

import lightning.pytorch as pl
import torch.distributed as dist
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from lightning.pytorch.utilities.rank_zero import rank_zero_only

import lightning_gossip
from common.command_line import NO_REPLICAS
from common.image_data import DataNotFoundError
from common.progress import CompactBar, EpochLines, StepLines
from lightning_gossip import GossipMonitor, RankTensorBoardLogger
from lightning_gossip.strategies.base import ReplicaStrategy
from lightning_gossip.trainer.checkpoints.files import AtomicCheckpointIO

CHECKPOINT = "last"


class Costs(Callback):
    """Training time of this rank in seconds, including validations and checkpoints, and the bytes that it sent.

    Both are summed over all parts of a run that is resumed with the same number of ranks. Only payload bytes count:
    gossip and Downpour's workers count them; for all-reduce they are computed for a ring, which sends 2 N (n − 1) / n
    in each step, with N the bytes of all gradients and n the number of ranks. If a run is resumed at its end, both
    values are those of its checkpoint: later transfers, such as a worker's last push, are not included.
    """

    def __init__(self, strategy: str) -> None:
        self._strategy = strategy
        self._begin: float | None = None
        self._seconds = 0.0  # from earlier parts of the run
        self._stats: Any = None  # these counters remain after the strategy's connections are closed
        self.bytes_sent = 0

    @property
    def seconds(self) -> float:
        """The training time until now."""
        return self._seconds + (0.0 if self._begin is None else time.perf_counter() - self._begin)

    @override
    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self._begin = time.perf_counter()

    @override
    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Update the values before the epoch's checkpoint is saved."""
        exchange = getattr(trainer.strategy, "exchange", None)
        self._stats = exchange.stats if exchange is not None else getattr(trainer.strategy, "downpour_stats", None)
        self._count_bytes(trainer, pl_module)

    @override
    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self._seconds, self._begin = self.seconds, None

    @override
    def on_fit_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self._count_bytes(trainer, pl_module)

    def _count_bytes(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if self._stats is not None:
            self.bytes_sent = self._stats.bytes_sent
        elif self._strategy == "all-reduce":
            gradients = sum(p.numel() * p.element_size() for p in pl_module.parameters() if p.requires_grad)
            ranks = trainer.world_size
            self.bytes_sent = round(2 * gradients * (ranks - 1) / ranks) * trainer.global_step

    @override
    def state_dict(self) -> dict[str, Any]:
        return {"seconds": self.seconds, "bytes_sent": self.bytes_sent}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._seconds = state_dict["seconds"]
        self.bytes_sent = state_dict["bytes_sent"]


def train_and_test(
    args: argparse.Namespace,
    name: str,
    model: pl.LightningModule,
    data: pl.LightningDataModule,
    metric: str = "test_accuracy",
) -> Path | None:
    """Fit with the Trainer that ``iris.py`` spells out, log under ``name``, and :func:`evaluate_and_report`."""
    prepare_before_launch(data)
    logger = RankTensorBoardLogger(args.log_dir, name=name, version=args.run_id)
    trainer = make_trainer(args, logger)
    trainer.fit(model, data, ckpt_path=checkpoint_to_resume(args, logger))
    return evaluate_and_report(args, trainer, model, data, metric)


def evaluate_and_report(
    args: argparse.Namespace,
    trainer: pl.Trainer,
    model: pl.LightningModule,
    data: pl.LightningDataModule,
    metric: str = "test_accuracy",
) -> Path | None:
    """Test every replica and the consensus model on the whole test set, and print the results on rank 0.

    Return the run's folder on rank 0, and None on the others. ``model`` is then the consensus model.

    Args:
        args: the result of :func:`common.command_line.parse`.
        trainer: the Trainer that has fitted ``model``, built with :func:`shared_options`.
        model: a module that logs ``metric`` in its test step.
        data: a data module that gives each rank the complete test set.
        metric: the name of the metric to report.
    """
    logger: Any = trainer.logger
    [costs] = (callback for callback in trainer.callbacks if isinstance(callback, Costs))
    [tested] = trainer.test(model, data, verbose=False)
    of_replicas = dict(zip(gather(trainer.global_rank), gather(tested[metric]), strict=True))
    bytes_sent = gather(costs.bytes_sent)
    if isinstance(trainer.strategy, ReplicaStrategy):
        trainer.strategy.adopt_consensus()
        trainer.logger = None  # the replicas' values have the module's own tags
        [tested] = trainer.test(model, data, verbose=False)
        logger.log_metrics({f"consensus/{tag}": value for tag, value in tested.items()}, step=trainer.global_step)
        logger.finalize("success")
    if not trainer.is_global_zero:
        return None
    summary = {
        "example": logger.name,
        "strategy": args.strategy,
        "strategy_arguments": getattr(trainer.strategy, "hyperparameters", {}),
        "options": {key: value for key, value in vars(args).items() if key != "strategy_object"},
        "world_size": trainer.world_size,
        "seed": args.seed,
        "epochs": args.epochs,
        "updates": trainer.global_step,
        "ranks": list(of_replicas),
        metric: list(of_replicas.values()),
        f"consensus_{metric}": tested[metric],
        "seconds": costs.seconds,
        "bytes_sent_per_rank": sum(bytes_sent) / len(bytes_sent),
        "version": lightning_gossip.__version__,
    }
    print_table(summary, metric)
    # not `trainer.log_dir`, which is a broadcast that the other ranks do not call
    print(f"Curves of every rank: tensorboard --logdir {shlex.quote(logger.log_dir)}")
    if args.summary is not None:
        write_summary(args.summary, summary)
    return Path(logger.log_dir)


def checkpoint_to_resume(args: argparse.Namespace, logger: RankTensorBoardLogger) -> Path | str | None:
    """Return the checkpoint that ``--ckpt-path`` or ``--resume`` selects, or None for a new run.

    Exit with a message and status 2 if a new run would use the folder of another.
    """
    if args.ckpt_path not in (None, "last"):
        return args.ckpt_path
    folder = Path(logger.save_dir, logger.name, args.run_id or "")
    if args.resume or args.ckpt_path == "last":
        # The pattern also matches the checkpoint that a surviving node writes when a run fails.
        if found := list(folder.glob(f"**/checkpoints/{CHECKPOINT}*.ckpt")):
            return max(found, key=os.path.getmtime)
        unless = ", unless another node has one" if args.num_nodes > 1 else ""
        message = f"Nothing to resume: there is no checkpoint in {folder}. The run starts from the beginning{unless}."
        rank_zero_only(print)(message, flush=True)
    elif args.run_id is not None and folder.is_dir() and any(folder.iterdir()):
        end_with(f"there is a run {args.run_id} in {folder}: continue it with --resume, or give another --run-id")
    return None


def make_trainer(args: argparse.Namespace, logger: RankTensorBoardLogger, costs: Costs | None = None) -> pl.Trainer:
    """Return the Trainer that the command line describes."""
    return pl.Trainer(
        strategy=args.strategy_object,
        accelerator=args.accelerator,
        devices=args.shared_gpus or args.devices,
        num_nodes=args.num_nodes,
        max_epochs=args.epochs,
        logger=logger,
        **shared_options(args, costs),
    )


def shared_options(args: argparse.Namespace, costs: Costs | None = None, epoch_lines: bool = False) -> dict[str, Any]:
    """Return the Trainer arguments for progress output, monitoring, data sharding and a checkpoint after each epoch.

    A log file gets a line per epoch and per logged step. A terminal gets a bar, and with ``epoch_lines`` the former.
    """
    warnings.filterwarnings("ignore", message=".*isinstance\\(treespec, LeafSpec\\)")  # of Lightning's own calls
    warnings.filterwarnings("ignore", message=".*sync_dist=True")  # each replica's metrics are its own
    warnings.filterwarnings("ignore", message=".*does not have many workers")  # the data is in memory
    logging.getLogger("lightning.pytorch.utilities.rank_zero").addFilter(_is_no_advertisement)
    on_terminal = sys.stderr.isatty()
    callbacks: list[Callback] = [costs or Costs(args.strategy)]
    callbacks.append(CompactBar(refresh_rate=args.log_every) if on_terminal else StepLines(args.log_every))
    if epoch_lines or not on_terminal:
        callbacks.append(EpochLines())
    if args.strategy not in NO_REPLICAS:
        callbacks.append(GossipMonitor(every_n_steps=args.log_every))
    callbacks.append(ModelCheckpoint(filename=CHECKPOINT, every_n_epochs=1, enable_version_counter=False))
    return {
        "callbacks": callbacks,
        "plugins": [AtomicCheckpointIO()],
        "enable_model_summary": False,
        "enable_progress_bar": on_terminal,
        "use_distributed_sampler": args.data_shares == "load-balancing",
        "log_every_n_steps": args.log_every,
        "num_sanity_val_steps": 0,
    }


def _is_no_advertisement(record: logging.LogRecord) -> bool:
    return "Tip: For seamless cloud" not in record.getMessage()


def prepare_before_launch(data: pl.LightningDataModule) -> None:
    """Download and decode while there is only one process, so that an error is one message, with status 2.

    Under torchrun or SLURM there are many processes from the start, and Lightning calls ``prepare_data`` once per node.
    """
    if not {"LOCAL_RANK", "SLURM_PROCID"} & os.environ.keys():
        try:
            data.prepare_data()
            data.setup("fit")
        except (DataNotFoundError, ValueError) as error:
            end_with(error)


def check_text(data: Any) -> None:
    """Say what text is read, before any rank trains; exit with a message and status 2 if it does not serve."""
    try:
        data.check()
    except (DataNotFoundError, ValueError) as error:
        end_with(error)


def end_with(error: object) -> NoReturn:
    """Exit with a message and status 2, as for inconsistent options."""
    print(f"{Path(sys.argv[0]).name}: error: {error}", file=sys.stderr)
    sys.exit(2)


def gather[T](value: T) -> list[T]:
    """Return the values of all remaining ranks, which must be plain data."""
    if not dist.is_initialized():
        return [value]
    values = [value] * dist.get_world_size()
    dist.all_gather_object(values, value, weights_only=True)
    return values


def print_table(summary: dict[str, Any], metric: str) -> None:
    """Print ``metric``, with one row per replica and one for the consensus model, and the costs of the run."""
    values = summary[metric]
    rows = [(f"replica of rank {rank}", f"{value:.4f}") for rank, value in zip(summary["ranks"], values, strict=True)]
    rows.append(("consensus", f"{summary[f'consensus_{metric}']:.4f}"))
    print(f"{summary['example']}, {summary['strategy']}, {len(values)} replicas, {summary['epochs']} epochs")
    print_rows(("model", metric.replace("_", " ")), rows)
    megabytes = summary["bytes_sent_per_rank"] / 1e6
    remark = " (computed)" if summary["strategy"] == "all-reduce" else ""
    print(f"{summary['seconds']:.1f} s of training, {megabytes:,.1f} MB sent per rank{remark}")


def print_rows(head: tuple[str, str], rows: list[tuple[str, str]]) -> None:
    """Print a table of two columns with the last row separated; without rich, which draws the lines, as plain text."""
    try:
        from rich.console import Console
        from rich.table import Table
    except ModuleNotFoundError:
        for name, value in (head, *rows):
            print(f"{name:<24}{value}")
        return
    table = Table()
    table.add_column(head[0])
    table.add_column(head[1], justify="right")
    for place, row in enumerate(rows, start=2):
        table.add_row(*row, end_section=place == len(rows))
    Console(file=sys.stdout).print(table)


def write_summary(path: Path, summary: dict[str, Any]) -> None:
    """Write ``summary`` as JSON, atomically: a reader sees the complete file or none."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.tmp")
    temporary.write_text(json.dumps(summary, indent=2, default=str) + "\n")
    os.replace(temporary, path)
