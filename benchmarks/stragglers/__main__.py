"""Measure the time of a whole epoch on four ranks if some steps take three times as long.

    python -m benchmarks.stragglers --results-dir logs/results  # needs Linux and an idle machine
    python -m benchmarks.stragglers --table  # print existing results

With stalls, one batch in ten is slow. With a straggler, all steps of rank 0 are. An epoch lasts from the first rank's
start to the last rank's end of training. It is compared with the same round's epoch without slow steps or exchanges.
"""

from functools import partial
from itertools import product

from benchmarks import RESULTS
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import median_and_range, show
from benchmarks.stragglers.training import RANKS, SETUPS, train

CONDITIONS = ("stalls", "straggler")


def measure(setup: str, condition: str, steps: int, seed: int) -> dict[str, float]:
    """Return the seconds of an epoch, and the batches of all ranks and of rank 0."""
    job = partial(train, setup, condition, steps, seed)
    ranks = run_ranks(RANKS, job, seconds=600 + steps, variables={"TORCHELASTIC_RUN_ID": "stragglers"})
    return {
        "seconds": max(rank["end"] for rank in ranks) - min(rank["start"] for rank in ranks),
        "batches": sum(rank["batches"] for rank in ranks),
        "batches_of_rank_0": ranks[0]["batches"],
    }


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--setups", type=listed(one_of(SETUPS)), default=[name for name in SETUPS if name != "none"], help="strategies")
    add("--steps", type=at_least(8), default=128, help="batches of an epoch for each rank")
    add("--rounds", type=at_least(1), default=3, help="epochs of each strategy and condition")
    add_results_options(parser, RESULTS / "stragglers.csv")
    args = parser.parse_args(arguments)
    for round_ in range(0 if args.table else args.rounds):
        baseline = None
        for setup, condition in product(args.setups, CONDITIONS):
            key = {"setup": setup, "condition": condition, "steps": args.steps, "round": round_}
            if not find(read(args.out), key):
                baseline = baseline or measure("none", "even", args.steps, round_)["seconds"]
                result = measure(setup, condition, args.steps, round_)
                print(f"Round {round_ + 1}, {setup}, {condition}: {result['seconds']:.1f} s", flush=True)
                append(args.out, [key | result | {"ratio": result["seconds"] / baseline}])

    def cell(setup: str, condition: str) -> str:
        rows = find(read(args.out), {"setup": setup, "condition": condition, "steps": args.steps})
        return median_and_range([float(row["ratio"]) for row in rows])

    table = [(setup, *(cell(setup, condition) for condition in CONDITIONS)) for setup in args.setups]
    show("Time of an epoch over one without slow steps or exchanges", ("", *CONDITIONS), table)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
