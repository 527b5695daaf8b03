"""Train text models with schemes that exchange rarely; measure the loss and the bytes sent.

    python -m benchmarks.text --results-dir logs/results  # all rows, three seeds
    python -m benchmarks.text --rows ddp,diloco-25 --seeds 0 --results-dir logs/results  # some rows
    python -m benchmarks.text --table  # print existing results

All schemes train the model of ``examples/gpt.py`` on the same amount of text, the source code of Python's standard
library; each rank has its own contiguous part of it. The ranks are processes of this host, and links are not limited.
Existing rows in ``results/text.csv`` are not trained again; the curves are in ``results/text_curves.csv``.
"""

from __future__ import annotations

import argparse
import itertools
import time
from dataclasses import replace
from pathlib import Path

from common.language_model import SIZES

from benchmarks import RESULTS
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import find, read
from benchmarks.text.report import against_diloco, load, table, tried
from benchmarks.text.schemes import OUTER, PAIRWISE, ROWS, Choice, Row, chosen
from benchmarks.text.training import EVERY, Setting, run


def parse_arguments() -> argparse.Namespace:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--rows", type=listed(one_of(ROWS)), default=list(ROWS), metavar="ID,ID", help=f"some of {','.join(ROWS)}")
    add("--seeds", type=listed(int), default=[0, 1, 2], help="seeds of the order of the text, and of the partners")
    add("--model", choices=tuple(SIZES), default="nano")
    add("--lr", type=float, default=None, help="learning rate of AdamW; None: the best one found for each scheme")
    add("--momentum", type=float, default=None, help="AdamW's beta1; None: the best one found for each scheme")
    add(
        "--outer-lr",
        type=float,
        default=None,
        help="learning rate of the outer step, for schemes that have one; None: the best one",
    )
    add("--outer-momentum", type=float, default=None, help="momentum of the outer step; None: the best one")
    add("--peers", default=None, help="peer selection, for schemes in which pairs exchange; None: the best one")
    add("--steps", type=at_least(EVERY), default=600, help=f"number of updates; a multiple of {EVERY}")
    add("--after", type=int, default=600, help="updates with DDP before the run; 0: start from random weights")
    add("--first-seed", type=int, default=0, help="seed of these updates with DDP")
    add("--batch", type=at_least(1), default=64, help="windows per update, over all ranks")
    add("--context", type=at_least(2), default=64, help="bytes of a window")
    add(
        "--seconds",
        type=float,
        default=float("inf"),
        help="time after which no new training starts; run again to continue",
    )
    add("--out", type=Path, default=RESULTS, help="folder of the results")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    if args.steps % EVERY:
        parser.error(f"--steps must be a multiple of {EVERY}, got {args.steps}")
    if args.after < 0 or args.after % EVERY:
        parser.error(f"--after must be 0 or a multiple of {EVERY}, got {args.after}")
    if args.first_seed and not args.after:
        parser.error("--first-seed is the seed of the DDP updates before the run, and --after 0 has none")
    if args.context > SIZES[args.model].context:
        parser.error(f"--context is at most {SIZES[args.model].context} for {args.model}, got {args.context}")
    if uneven := [name for name in args.rows if args.batch % ROWS[name].ranks]:
        parser.error(
            f"--batch {args.batch} must be a multiple of the number of ranks; it is not for {', '.join(uneven)}"
        )
    return args


def choice_of(row: Row, args: argparse.Namespace) -> Choice:
    """Return the hyperparameters of a row."""
    outer = {"outer_lr": args.outer_lr, "outer_momentum": args.outer_momentum} if row.scheme in OUTER else {}
    peers = args.peers if row.scheme in PAIRWISE else None
    return chosen(row.scheme, args.model, args.after, lr=args.lr, momentum=args.momentum, peers=peers, **outer)


def main() -> None:
    args = parse_arguments()
    end = time.monotonic() + args.seconds
    setting = Setting(args.model, args.steps, args.batch, args.context, args.seeds[0], args.after, args.first_seed)
    choices = {name: choice_of(ROWS[name], args) for name in args.rows}
    if args.table:
        curves = load(args.out, setting, choices, args.seeds)
        print(table(curves), *against_diloco(curves), "", tried(args.out, setting), sep="\n")
    else:
        for seed, name in itertools.product(args.seeds, args.rows):
            if time.monotonic() >= end:
                return
            here = replace(setting, seed=seed)
            if not find(read(args.out / "text.csv"), here.key(ROWS[name], choices[name])):
                run(ROWS[name], choices[name], here, args.out)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
