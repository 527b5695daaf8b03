"""The five strategies with their default arguments beside DDP, all with the optimizer that suits DDP.

    python -m benchmarks.defaults --data-dir DIR --results-dir logs/results  # measure the missing runs
    python -m benchmarks.defaults --table  # print the stored results

A row records the arguments that its result depends on, so a strategy is measured again when such a default changes.
`gossip` is not simulated: between its default pairs, it computes the same as `elastic-gossip`.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from lightning.pytorch.strategies import DDPStrategy

from benchmarks import RESULTS
from benchmarks.defaults import real_ranks, simulated
from benchmarks.shared.machine import one_thread
from benchmarks.shared.options import add_cifar10_dir, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append_missing, find, read
from benchmarks.shared.tables import show, spread
from benchmarks.shared.trainer import quieten
from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, GossipStrategy, LocalSGDStrategy
from lightning_gossip.rules.adaptive_lr import RISE, default_scale

STRATEGIES = {
    "ddp": DDPStrategy,
    "elastic-gossip": ElasticGossipStrategy,
    "gossip": GossipStrategy,
    "local-sgd": LocalSGDStrategy,
    "diloco": DiLoCoStrategy,
    "downpour": DownpourStrategy,
}
TASKS = (*real_ranks.SCRIPTS, *simulated.PROBLEMS)
SEEDS = [3, 4, 5]
"""Other seeds than those with which DDP's learning rates were chosen."""

SETTINGS = (
    *("period", "overlap", "wire_dtype"),
    *("outer_lr", "outer_momentum", "outer_warmup"),
    *("n_push", "n_pull", "reduction"),
)
HEAD = ("task", "ranks", "strategy", "seeds", "loss", "over DDP's", "accuracy (%)")


def settings_of(strategy: str) -> dict[str, Any]:
    """Return a strategy's defaults for those of ``SETTINGS`` that it has."""
    defaults = {} if strategy == "ddp" else STRATEGIES[strategy]().hyperparameters
    return {name: defaults[name] for name in SETTINGS if name in defaults}


def factor_of(strategy: str, ranks: int) -> dict[str, Any]:
    """Return the factor that ``adaptive_lr_scale="auto"`` means with a strategy's defaults, and its rise."""
    return {"adaptive_lr_scale": default_scale(ranks, STRATEGIES[strategy]().scheme.amplification), "rise": RISE}


@dataclass(frozen=True)
class Run:
    """A strategy with its default arguments on a task."""

    task: str
    ranks: int
    strategy: str
    seed: int

    def settings(self) -> dict[str, Any]:
        """Return the arguments on which its result depends."""
        settings = settings_of(self.strategy)
        problem = simulated.PROBLEMS.get(self.task)
        if settings and problem is not None and problem.is_adaptive:
            settings |= factor_of(self.strategy, self.ranks)
        return settings

    def key(self) -> dict[str, Any]:
        """Return the columns that identify its row."""
        texts = {name: f"{value:.3}" if isinstance(value, float) else value for name, value in self.settings().items()}
        settings = " ".join(f"{name}={text}" for name, text in texts.items())
        return {
            "task": self.task,
            "ranks": self.ranks,
            "strategy": self.strategy,
            "settings": settings,
            "seed": self.seed,
        }

    def measure(self, data_dir: Path | None) -> dict[str, float | None]:
        """Train, and return the other columns."""
        if self.task in real_ranks.SCRIPTS:
            strategy = STRATEGIES[self.strategy](start_method="fork")
            return real_ranks.measure(real_ranks.SCRIPTS[self.task], strategy, self.seed)
        method = simulated.method_of(self.strategy, self.settings(), self.seed, self.ranks)
        loss = simulated.final_loss(simulated.PROBLEMS[self.task], method, self.seed, data_dir)
        return {"loss": loss, "accuracy": None}


def planned(tasks: list[str], seeds: list[int]) -> Iterator[Run]:
    """Yield all runs of the first seed, then those of the second, and so on."""
    for seed, task in product(seeds, tasks):
        is_real = task in real_ranks.SCRIPTS
        counts = (real_ranks.RANKS,) if is_real else simulated.PROBLEMS[task].ranks
        for ranks, strategy in product(counts, STRATEGIES):
            if is_real or strategy != "gossip":
                yield Run(task, ranks, strategy, seed)


def lines(rows: list[Row], tasks: list[str], seeds: list[int]) -> Iterator[tuple[str, ...]]:
    """Yield the mean and the range of each strategy's results with its current defaults."""
    current = [row for run in planned(tasks, seeds) for row in find(rows, run.key())]
    for cell in planned(tasks, seeds[:1]):
        of_task = find(current, {"task": cell.task, "ranks": cell.ranks})
        if runs := find(of_task, {"strategy": cell.strategy}):
            of_ddp = {row["seed"]: float(row["loss"]) for row in find(of_task, {"strategy": "ddp"})}
            losses = [float(run["loss"]) for run in runs]
            ratios = [float(run["loss"]) / of_ddp[run["seed"]] for run in runs if cell.task in simulated.PROBLEMS]
            accuracies = [float(run["accuracy"]) for run in runs if run["accuracy"]]
            yield (
                cell.task,
                str(cell.ranks),
                cell.strategy,
                str(len(runs)),
                spread(losses, ".4g"),
                spread(ratios, ".3f"),
                spread(accuracies, ".1f"),
            )


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--tasks", type=listed(one_of(TASKS)), default=list(TASKS), help="the models to train")
    add("--seeds", type=listed(int), default=SEEDS, help="seeds of the initial weights and the data order")
    add_cifar10_dir(parser)
    add_results_options(parser, RESULTS / "defaults.csv")
    args = parser.parse_args(arguments)
    for run in () if args.table else planned(args.tasks, args.seeds):
        append_missing(args.out, run.key(), partial(run.measure, args.data_dir))
    show("The defaults beside DDP", HEAD, lines(read(args.out), args.tasks, args.seeds))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    quieten()
    with one_thread():
        main()
