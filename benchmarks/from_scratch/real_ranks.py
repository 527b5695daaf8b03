"""One cell of "Coming from DDP" for each strategy with a Trainer on real ranks, beside the simulation's loss.

python -m benchmarks.from_scratch.real_ranks --results-dir logs/results  # three minutes
python -m benchmarks.from_scratch.real_ranks --table  # print the stored results
"""

from __future__ import annotations

import tempfile
from dataclasses import asdict
from pathlib import Path

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader, TensorDataset

from benchmarks import RESULTS
from benchmarks.from_scratch import report
from benchmarks.from_scratch.plan import DROP_IN, recommended
from benchmarks.from_scratch.simulation import Case
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.from_scratch.wall_clock import TaskModule
from benchmarks.shared.options import at_least, csv_file, make_parser, one_of
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import show, spread
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, GossipMonitor, RankTensorBoardLogger


def final_loss(case: Case, data_dir: Path | None) -> float:
    """Train a recommended case on forked ranks, and return the held-out loss."""
    task = TASKS[case.task]
    train, held_out = task.data(data_dir)
    pl.seed_everything(case.seed, verbose=False)
    module = TaskModule(task, lr=case.lr)
    needed, count = task.batches * task.batch_size, len(train.labels)
    samples = torch.cat([torch.randperm(count) for _ in range(needed // count + 1)])[:needed]
    options = {"orthogonalize": case.gain > 0, "start_method": "fork"}
    with tempfile.TemporaryDirectory() as folder:
        trainer = pl.Trainer(
            strategy=DownpourStrategy(case.period, case.period, reduction="mean", **options)
            if case.method == "downpour"
            else ElasticGossipStrategy(**options),
            accelerator="cpu",
            devices=case.nodes,
            max_epochs=1,
            gradient_clip_val=task.clip,
            default_root_dir=folder,
            logger=RankTensorBoardLogger(folder),
            callbacks=[GossipMonitor()],
            enable_progress_bar=False,
        )
        trainer.fit(module, DataLoader(TensorDataset(*train.part(samples)), task.batch_size))
    return task.held_out_loss(module.network, held_out)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--task", type=one_of(DROP_IN), default="gpt-small", help="the row of the table")
    add("--nodes", type=at_least(2), default=4, help="the number of ranks")
    add("--data-dir", type=Path, help="CIFAR-10, as for examples/cifar10.py; downloaded if left out")
    add("--out", type=csv_file, default=RESULTS / "from_scratch_real_ranks.csv", help="existing rows are kept")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    torch.set_num_threads(1)
    cells = []
    for case in recommended(Case(task=args.task, nodes=args.nodes))[1:]:
        if not args.table and not find(read(args.out), asdict(case)):
            append(args.out, [asdict(case) | {"loss": final_loss(case, args.data_dir)}], digits=5)
        runs = (report.all_seeds(case, read(file)) for file in (args.out, RESULTS / "from_scratch.csv"))
        cells.append((case.method, *(spread([float(run["loss"]) for run in each], ".4g") for each in runs)))
    show(f"{args.task} on {args.nodes} ranks", ("strategy", "real ranks", "simulation"), cells)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
