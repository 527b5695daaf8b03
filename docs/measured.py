"""Check the measured numbers in the documentation against the rows in ``benchmarks/results/``.

    python -m docs.measured            # print the numbers that differ
    python -m docs.measured --write    # correct them in the pages

In the source of a page, a comment after each measured number has the expression that computes it. It can use the
functions in ``FUNCTIONS``:

    | DDP | 1.75<!-- stalls("ddp") --> |

The computed value is rounded like the number in the page. `make lint` fails if a number differs, or if a
number in a table has no such comment. A table of settings, which are not measured, has ``<!-- settings -->`` before it.
"""

import argparse
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from statistics import fmean, median
from typing import Any

from benchmarks.defaults.simulated import HIGH_RATES, PROBLEMS
from benchmarks.from_scratch import curves
from benchmarks.from_scratch import ratios as scratch_ratios
from benchmarks.nodes import step_times
from benchmarks.round_cost.__main__ import round_ms
from benchmarks.shared import rows
from benchmarks.shared.quartiles import without_slowest

ROOT = Path(__file__).parents[1]
PAGES = (
    ROOT / "README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *(page for page in sorted(ROOT.glob("benchmarks/*/README.md")) if page.parent.name != "downpour"),
)

_CLAIM = re.compile(r"(?P<number>\d[\d,]*(?:\.\d+)?)<!-- (?P<source>[^>]+?) -->")


@dataclass(frozen=True)
class Claim:
    """A number in a page, and the expression that computes it."""

    page: Path
    line: int
    number: str
    source: str

    def computed(self) -> str:
        """Return the value computed from the rows, rounded like the number.

        Raises:
            ValueError: if there is no such row, or the expression is invalid.
        """
        return as_written(evaluate(self.source), self.number)

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}: {self.number} should be {self.computed()}: {self.source}"


def claims(page: Path) -> Iterator[Claim]:
    """Yield the numbers of a page that have an expression."""
    for line, text in enumerate(page.read_text().splitlines(), start=1):
        for found in _CLAIM.finditer(text):
            yield Claim(page, line, found["number"], found["source"])


def evaluate(source: str) -> float:
    """Return the value of an expression with the functions in :data:`FUNCTIONS`."""
    try:
        return float(eval(source, {"__builtins__": {}}, FUNCTIONS))
    except (NameError, SyntaxError, TypeError) as error:
        raise ValueError(f"{source!r} is not a valid expression: {error}") from error


def as_written(value: float, number: str) -> str:
    """Return ``value`` with as many decimals as ``number``, and with commas if it has any."""
    decimals = len(number.partition(".")[2])
    return f"{value:{',' if ',' in number else ''}.{decimals}f}"


# -- functions for expressions


def value(file: str, column: str, **where: Any) -> float:
    """Return a column of the only row that matches ``where``."""
    found = _rows(file, where)
    if len(found) != 1:
        raise ValueError(f"{len(found)} rows of {file}.csv match {where}, expected 1")
    return float(found[0][column])


def middle(file: str, column: str, pick: Any = median, **where: Any) -> float:
    """Return the median, or another ``pick``, of a column over the rows that match ``where``."""
    found = _rows(file, where)
    if not found:
        raise ValueError(f"no row of {file}.csv matches {where}")
    return pick([float(row[column]) for row in found])


def round_cost(model: str, setup: str, pick: Any = median) -> float:
    """Return the CPU time of a round of gossip in ms, by default the median over the blocks."""
    return pick([round_ms(block) for block in _rows("round_cost", {"model": model, "setup": setup})])


def leaving(setup: str, layout: str, column: str = "step") -> float:
    """Return the model sizes that leave the busiest node, by default in a step."""
    return value("nodes_traffic", column, package="current", setup=setup, layout=layout)


def on_link(setup: str, figure: str, pick: Any = median, package: str = "current") -> float:
    """Return a figure of two nodes on a limited link: ``"step_ms"``, ``"speedup"`` over DDP, or a round's ``"ms"``."""
    found = _rows("nodes_steps", {"package": package})
    if figure == "step_ms":
        return pick(step_times.step_ms(found, setup).values())
    return pick({"speedup": step_times.speedups, "ms": step_times.added_ms}[figure](found, setup))


def on_node(setup: str, pick: Any = median, package: str = "current") -> float:
    """Return the milliseconds that a round adds on one node."""
    return middle("nodes_round", "round_ms", pick, package=package, setup=setup)


def scaling(column: str, nodes: int = 64, suite: str = "times", pick: Any = median, **where: Any) -> float:
    """Return a column of the scaling benchmark, by default the median for gossip without ``min_replicas``."""
    where = {"strategy": "gossip", "elastic": False, "nodes": nodes, "suite": suite} | where
    return middle("scaling", column, pick, **where)


def one_machine(column: str, start_method: str, replicas: int, pick: Any = median) -> float:
    """Return the start-up time or the memory of a run on one machine, by default the median over the rounds."""
    return middle("one_machine", column, pick, start_method=start_method, replicas=replicas)


def popen_on_64(column: str) -> float:
    """Return the same for 64 replicas with popen, extrapolated from 4 and 16."""
    few, many = (one_machine(column, "popen", replicas) for replicas in (4, 16))
    return many + (many - few) / (16 - 4) * (64 - 16)


def non_iid(setup: str, split: str, column: str = "consensus", pick: Any = median) -> float:
    """Return a result of the simulated non-IID runs, by default the median over the seeds."""
    return pick([float(row[column]) for row in _rows("non_iid", {"setup": setup, "split": split, "real": False})])


def stalls(setup: str) -> float:
    """Return the step time if every rank stalls now and then, relative to a rank's own mean step."""
    return _ratio("network_stalls", setup, "none")


def straggler(setup: str) -> float:
    """Return the step time of all ranks except a slow one, relative to theirs without communication."""
    own, alone = (_of_others("network_straggler", name) for name in (setup, "none"))
    return median(own[round_] / alone[round_] for round_ in own.keys() & alone.keys())


def slow_epoch(setup: str, condition: str, pick: Any = median) -> float:
    """Return the time of an epoch with slow steps over one without them and without exchanges."""
    return pick(float(row["ratio"]) for row in _rows("stragglers", {"setup": setup, "condition": condition}))


def thesis(row: str, column: str) -> float:
    """Return an accuracy on MNIST after 100 epochs, in percent."""
    return 100 * value("thesis_mnist", column, id=row, seed=1234, epochs=100)


def thesis_gb(row: str) -> float:
    """Return the gigabytes that a rank sent in these 100 epochs."""
    return value("thesis_mnist", "bytes_sent_per_rank", id=row, seed=1234, epochs=100) / 1e9


def published(row: str, column: str) -> float:
    """Return an accuracy on MNIST from the thesis' tables, in percent."""
    return 100 * value("reference_thesis_mnist", column, id=row)


def narrow(row: str, column: str = "mean_over_ranks", seed: int = 1234) -> float:
    """Return an accuracy of the ResNet-18 of width 8 on CIFAR-10, in percent."""
    return 100 * value("thesis_cifar10_resnet18_width8", column, id=row, seed=seed, epochs=50)


def behind(row: str, column: str = "mean_over_ranks", seed: int = 1234) -> float:
    """Return the points by which that accuracy is below all-reduce's, which has one seed."""
    accuracy = partial(value, "thesis_cifar10_resnet18_width8", column, epochs=50)
    return 100 * (accuracy(id="AR-4") - accuracy(id=row, seed=seed))  # scaled last, to round as the stored table does


def published_behind(row: str, column: str = "rank0_test_accuracy") -> float:
    """Return the points by which an accuracy on CIFAR-10 is below all-reduce's in the thesis."""
    return 100 * (
        value("reference_thesis_cifar10", column, id="AR-4") - value("reference_thesis_cifar10", column, id=row)
    )


def alexnet(workers: int, reduction: str = "sum") -> float:
    """Return the test accuracy in percent at the end of a curve in Downpour's figure, as the mean over seeds."""
    points = _rows("downpour_cifar10_curves", {"workers": workers, "reduction": reduction})
    last = {point["seed"]: point for point in points}
    return 100 * fmean(float(point["test_accuracy"]) for point in last.values())


def curve_mean(*runs: str) -> float:
    """Return the validation accuracy on MNIST in percent, averaged over the 100 epochs of these runs."""
    return 100 * fmean(float(epoch["mean"]) for run in runs for epoch in _thesis_curve(run))


def at_98(row: str, column: str) -> float:
    """Return a column of the first epoch after which the mean validation accuracy on MNIST is 98 %."""
    return min(float(epoch[column]) for epoch in _thesis_curve(row) if float(epoch["mean"]) >= 0.98)


def _thesis_curve(row: str) -> list[rows.Row]:
    return _rows("thesis_mnist_curves", {"id": row, "seed": 1234, "epochs": 100})


def timed(method: str, percent: int, pick: Any = median, column: str = "seconds", of: str = "") -> float:
    """Return the seconds until AlexNet reaches an accuracy at 100 Mbit/s, by default the median over seeds."""
    runs = curves.curves(_timed_rows(of), method, _link_of(method))
    return pick(curves.to_target(run, column, percent / 100) for run in runs)


def timed_speedup(method: str, percent: int, pick: Any = median, over: str = "plain", of: str = "") -> float:
    """Return how many times longer the method ``over`` needs, or the fastest of ``_NODES[over]``."""
    others = _NODES.get(over, (over,))
    return pick(curves.speedups(_timed_rows(of), method, _link_of(method), *others, target=percent / 100))


def of_limit(method: str, percent: int, pick: Any = median) -> float:
    """Return a method's speed to an accuracy in percent of the limit of two nodes, by default the median over seeds."""
    return 100 * timed_speedup(method, percent, pick, over=curves.LIMIT)


def timed_rate(method: str, over: str) -> float:
    """Return the median ratio of two methods' batches per second."""
    runs = (curves.curves(_timed_rows(), each, _link_of(each)) for each in (method, over))
    own, other = ({run[0]["seed"]: curves.steady_rate(run) for run in each} for each in runs)
    return median(own[seed] / other[seed] for seed in own)


_NODES = {"plain": curves.PLAIN_NODE, "orthogonalized": curves.ORTHOGONALIZED_NODE}


def _timed_rows(of: str = "") -> list[rows.Row]:
    """Return the runs that took turns with gossip's, or with those ``of`` another strategy."""
    return curves.with_limit(_file(f"time_to_accuracy_{of}" if of else "time_to_accuracy"))


def _link_of(method: str) -> str:
    return "" if method.startswith("alone") or method == curves.ONE_MODEL else "100"


def real_loss(line: str) -> float:
    """Return the small GPT's final loss on four real ranks over simulated DDP's, as the mean over seeds."""
    runs = _rows("recommended_loss", {"line": line, "task": "gpt-small", "nodes": 4, "mbit": 0, "work": 1})
    return 1 + fmean(
        scratch_ratios.gaps_to_ddp(runs, scratch_ratios.with_ddp(_file("from_scratch"), _file("outer_momentum")))
    )


def outer(recipe: str, task: str, nodes: int = 4, column: str = "loss", split: str = "iid", pick: Any = fmean) -> float:
    """Return a result of a simulated recipe, by default the mean over seeds. ``"tuned-ddp"`` has the better rate."""
    where = {"task": task, "nodes": nodes, "split": split}
    if recipe == "tuned-ddp":  # the benchmark repeats only that rate with further seeds
        recipe = max(("ddp", "ddp-lr2"), key=lambda name: len(_rows("outer_momentum", where | {"recipe": name})))
    return middle("outer_momentum", column, pick, recipe=recipe, **where)


def outer_to_ddp(recipe: str, task: str, nodes: int = 4) -> float:
    """Return the final loss of a simulated recipe over that of tuned DDP."""
    return outer(recipe, task, nodes) / outer("tuned-ddp", task, nodes)


def by_default(strategy: str, task: str, column: str = "loss", pick: Any = fmean, **where: Any) -> float:
    """Return a result of a strategy with its default arguments, by default the mean over seeds."""
    return middle("defaults", column, pick, strategy=strategy, task=task, **where)


def to_ddp(strategy: str, task: str, ranks: int = 4, pick: Any = fmean) -> float:
    """Return that strategy's loss divided by DDP's with the same seed."""
    runs = _rows("defaults", {"strategy": strategy, "task": task, "ranks": ranks})
    of_ddp = partial(value, "defaults", "loss", strategy="ddp", task=task, ranks=ranks)
    return pick([float(run["loss"]) / of_ddp(seed=run["seed"]) for run in runs])


def of_all_tasks(strategy: str, pick: Any, *ranks: int) -> float:
    """Return the smallest or largest :func:`to_ddp` of the simulated tasks with an ordinary rate on these ranks."""
    tasks = [task for task in PROBLEMS if task not in HIGH_RATES]
    cells = [(task, count) for task in tasks for count in PROBLEMS[task].ranks if count in ranks]
    return pick([to_ddp(strategy, *cell) for cell in cells])


def scaled(task: str, lr: float, strategy: str = "ddp", scale: float = 1, **where: Any) -> float:
    """Return the loss with a factor on Adam's steps; by default on four ranks with the task's own batches."""
    where = {"ranks": 4, "batch": 1} | where
    return value("lr_scale", "loss", task=task, lr=lr, strategy=strategy, scale=float(scale), **where)


def by_class(recipe: str) -> float:
    """Return the small ResNet's accuracy in percent, if each of four nodes has its own classes."""
    return outer(recipe, "resnet", column="accuracy", split="classes")


def storm(scheme: str, column: str = "") -> float:
    """Return a column of a run with frequent faults; without a column, the share of the possible steps."""
    runs = [row for row in _rows("faults_storm", {"scheme": scheme}) if row["faults"] != "0"]
    frees = _rows("faults_storm", {"scheme": scheme, "faults": 0})
    if len(runs) != 1 or len(frees) != 1:
        raise ValueError(f"faults_storm.csv has {len(runs)} runs of {scheme!r} with faults and {len(frees)} without")
    (run,), (free,) = runs, frees
    if column:
        return float(run[column])
    return float(run["steps"]) / (float(run["live_s"]) * float(free["steps"]) / float(free["live_s"]))


FUNCTIONS = {
    function.__name__: function
    for function in (
        value, middle, min, max, len, scaling, one_machine, popen_on_64, non_iid, stalls, straggler, slow_epoch, storm,
        thesis, thesis_gb, published, curve_mean, at_98, narrow, behind, published_behind, alexnet,
        timed, timed_speedup, timed_rate, of_limit,
        round_cost, real_loss, outer, outer_to_ddp, by_class, by_default, to_ddp, of_all_tasks, scaled,
        leaving, on_link, on_node,
    )
}  # fmt: skip


# -- the rows


@cache
def _file(name: str) -> list[rows.Row]:
    found = rows.read(ROOT / "benchmarks" / "results" / f"{name}.csv")
    if not found:
        raise ValueError(f"benchmarks/results/{name}.csv has no rows")
    return found


def _rows(file: str, where: dict[str, Any]) -> list[rows.Row]:
    return rows.find(_file(file), where)


def _ratio(file: str, over: str, under: str, **where: Any) -> float:
    """Return the median ratio of two set-ups' step times, over the rounds that have both."""
    times = [
        {row["round"]: float(row["step_ms"]) for row in _rows(file, {"setup": setup, **where})}
        for setup in (over, under)
    ]
    both = times[0].keys() & times[1].keys()
    if not both:
        raise ValueError(f"{file}.csv has no round of both {over!r} and {under!r}")
    return median(times[0][round_] / times[1][round_] for round_ in both)


def _of_others(file: str, setup: str) -> dict[str, float]:
    """Return the mean step time of all ranks except the slow one, by round."""
    return {
        row["round"]: without_slowest(float(row["step_ms"]), float(row["step_max_ms"]), int(row["ranks"]))
        for row in _rows(file, {"setup": setup})
    }


def write(page: Path) -> None:
    """Replace the numbers of a page by the computed values."""

    def corrected(found: re.Match[str]) -> str:
        number = as_written(evaluate(found["source"]), found["number"])
        return f"{number}<!-- {found['source']} -->"

    page.write_text(_CLAIM.sub(corrected, page.read_text()))


def main() -> int:
    """Print the numbers that differ; with ``--write``, also correct them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true", help="correct the pages")
    arguments = parser.parse_args()
    wrong = [claim for page in PAGES for claim in claims(page) if claim.computed() != claim.number]
    for claim in wrong:
        print(claim)
        if arguments.write:
            write(claim.page)
    return int(bool(wrong) and not arguments.write)


if __name__ == "__main__":
    sys.exit(main())
