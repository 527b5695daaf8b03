"""Test accuracy on MNIST with 16 ranks whose class distributions are drawn from Dirichlet(alpha).

python -m benchmarks.non_iid --data-dir DIR --results-dir logs/results  # measure the missing runs
python -m benchmarks.non_iid --table

The ranks train an MLP 784-64-10 for five epochs, with batches of 32, Nesterov momentum 0.9 and
a one-cycle schedule. Exchanges use period=8 unless the name says otherwise. "+outer" adds an outer
momentum of 0.5. "+recipe" has one of 0.8, with no momentum and twice the learning rate in the optimizer. "alone" never
exchanges. The last step precedes an exchange, so replicas are not freshly averaged.
"""

from dataclasses import asdict
from itertools import product
from pathlib import Path

import torch
from common import image_data
from common.tensor_data import Labelled

from benchmarks import RESULTS
from benchmarks.non_iid.simulation import simulate
from benchmarks.non_iid.training import SETUPS, Case, train
from benchmarks.shared.options import at_least, csv_file, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import show, spread

SPLITS = ("0.1", "iid", "1", "0.01")
COLUMNS = ("consensus", "worst", "best", "megabytes")


def mnist(data_dir: Path | None) -> list[Labelled]:
    """Return the training set and the test set, with flat images between 0 and 1."""
    image_data.prepare(source := image_data.SOURCES["mnist"], data_dir)
    return [Labelled(images.flatten(1) / 255, labels) for images, labels in image_data.read(source, data_dir)]


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--setups", type=listed(one_of(SETUPS)), default=list(SETUPS), help="the ways to train")
    add("--splits", type=listed(one_of(SPLITS)), default=list(SPLITS), help="iid, or alpha")
    add("--seeds", type=at_least(1), default=3, help="number of seeds")
    add("--ranks", type=at_least(2), default=16, help="number of ranks")
    add("--steps", type=at_least(20), default=583, help="steps of each rank")
    add("--data-dir", type=Path, help="MNIST, as for examples/mnist.py; downloaded if left out")
    add("--out", type=csv_file, default=RESULTS / "non_iid.csv", help="existing rows are kept")
    add_results_dir(parser)
    add("--real", action="store_true", help="fork the ranks instead of simulating them, which is slower")
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args(arguments)
    if args.ranks % 2:
        parser.error(f"--ranks must be even, so that every rank has a partner; got {args.ranks}")
    size, data = {"ranks": args.ranks, "steps": args.steps, "real": args.real}, None
    for seed, split, setup in () if args.table else product(range(args.seeds), args.splits, args.setups):
        case = Case(setup=setup, split=split, seed=seed, **size)
        if not find(read(args.out), asdict(case)):
            data = data or mnist(args.data_dir)
            append(args.out, [row := asdict(case) | (train if case.real else simulate)(case, *data)])
            print(row, flush=True)
    for split in args.splits:
        lines = []
        for setup in args.setups:
            rows = find(read(args.out), size | {"setup": setup, "split": split})
            lines.append([setup, *(spread([float(row[name] or "nan") for row in rows], ".1f") for name in COLUMNS)])
        show(split, ["setup", *COLUMNS], lines)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
