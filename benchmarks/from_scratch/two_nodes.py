"""AlexNet on CIFAR-10 by the wall clock: one node, and two nodes with one core each. No step is padded.

    # 25 minutes for the first seed, which also tunes the learning rates
    sudo python -m benchmarks.from_scratch.two_nodes --data-dir DIR --results-dir logs/results
    python -m benchmarks.from_scratch.two_nodes --table  # print and plot the stored results

Every run trains for the same time, with a learning rate that follows the clock. A single node also trains for other
times, between which its time to each loss is interpolated.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

from benchmarks import RESULTS
from benchmarks.from_scratch.ratios import at_tuned_lr, final_points, timed_speedups
from benchmarks.from_scratch.timed_runs import ALONE, LINKS, METHODS, TimedRun, measure
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import csv_file, listed, make_parser, one_of
from benchmarks.shared.plots import COLOURS, Figure, draw, new_figure, panels
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import median_and_range, show

FIRST_LR, TUNING_LINK = 0.01, "1000"
LENGTHS = {"alone": (0.25, 0.5, 2, 3), "alone-orthogonalized": (0.5, 2)}
"""Further training times of a single node, as multiples of ``--seconds``."""

TUNED_WITH = {"pull": "elastic"}
"""Between two ranks, these compute the same."""


class Runs:
    """The stored runs, which measures those that are missing."""

    def __init__(self, out: Path, data_dir: Path | None, seconds: float) -> None:
        self.out, self.data_dir, self.seconds = out, data_dir, seconds

    def loss(self, run: TimedRun) -> float:
        """Return the final loss of a run, which is infinite if it has diverged."""
        if not find(read(self.out), asdict(run)):
            with exiting():
                append(self.out, [asdict(run) | point for point in measure(run, self.data_dir)], digits=5)
            print(final_points(read(self.out))[-1], flush=True)
        return float(final_points(find(read(self.out), asdict(run)))[0]["loss"])

    def tuned_lr(self, method: str) -> float:
        """Return the best of three learning rates: the first, twice that, and the next in the better direction."""
        run = TimedRun(TUNED_WITH.get(method, method), "" if method in ALONE else TUNING_LINK, self.seconds, 0, 0)

        def loss(lr: float) -> float:
            return self.loss(replace(run, lr=lr))

        third = 4 * FIRST_LR if loss(FIRST_LR) > loss(2 * FIRST_LR) else FIRST_LR / 2
        return min((FIRST_LR, 2 * FIRST_LR, third), key=loss)

    def complete(self, method: str, links: list[str], seed: int) -> None:
        """Measure a method on all links, or a single node for all times."""
        lr = self.tuned_lr(method)
        if method in ALONE:
            for length in (1, *LENGTHS[method]):
                self.loss(TimedRun(method, "", length * self.seconds, lr, seed))
        else:
            for link in links:
                self.loss(TimedRun(method, link, self.seconds, lr, seed))


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield a line for each method and link, with the median and the range over seeds."""
    finals = final_points(at_tuned_lr(rows))
    for link, title in LINKS.items():
        for method, (label, _) in METHODS.items():
            if runs := find(finals, {"method": method, "link": link}):
                values = [[float(run[column]) for run in runs] for column in ("seconds", "steps", "loss", "accuracy")]
                speedups = [median_and_range(timed_speedups(runs, find(finals, {"method": one}))) for one in ALONE]
                cells = map(median_and_range, values, (".1f", ".0f", ".3f", ".1%"))
                yield title, label, runs[0]["lr"], str(len(runs)), *cells, *speedups


def figure(rows: list[Row], seconds: float) -> Figure:
    """Return the accuracy during the runs of the first seed, with a panel for each link."""
    rows = find(at_tuned_lr(rows), {"seed": 0})
    plot = new_figure(10, 4.2)
    for axes, (link, title) in zip(all_axes := panels(plot, len(LINKS)), LINKS.items(), strict=True):
        for (method, (label, _)), colour in zip(METHODS.items(), ("0.1", "0.55", *COLOURS), strict=False):
            own = find(rows, {"method": method, "link": "" if method in ALONE else link})
            style = {"color": colour, "linestyle": "--" if method in ALONE else "-"}
            axes.plot(*_curve(find(own, {"budget": seconds})), marker="o", label=label, **style)
            if method in ALONE:
                axes.plot(*_curve(find(own, {"budget": 2 * seconds})), marker="o", markerfacecolor="white", **style)
        axes.set(title=title, xlabel="wall-clock time since the start of fit (s)", xlim=(0, None))
    all_axes[0].set_ylabel("held-out accuracy (%)")
    plot.suptitle("AlexNet on CIFAR-10, one CPU core per node. Hollow markers: one node with twice the time.")
    plot.legend(*all_axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=4)
    return plot


def _curve(points: list[Row]) -> tuple[list[float], list[float]]:
    return [float(row["seconds"]) for row in points], [100 * float(row["accuracy"]) for row in points]


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--methods", type=listed(one_of(METHODS)), default=list(METHODS), help="stored runs are not repeated")
    add("--links", type=listed(one_of(LINKS)), default=list(LINKS), help="loopback, or Mbit/s")
    add("--seeds", type=listed(int), default=[0], help="of the initial weights and the order of the samples")
    add("--seconds", type=float, default=30.0, help="of training in each run")
    add("--data-dir", type=Path, help="CIFAR-10, as for examples/cifar10.py; downloaded if left out")
    add("--out", type=csv_file, default=RESULTS / "from_scratch_two_nodes.csv", help="existing rows are kept")
    add_results_dir(parser)
    add("--table", action="store_true", help="print and plot existing results without training")
    args = parser.parse_args()
    runs = Runs(args.out, args.data_dir, args.seconds)
    for seed in () if args.table else args.seeds:
        for method in args.methods:
            runs.complete(method, args.links, seed)
    head = ("link", "method", "lr", "seeds", "seconds", "steps", "loss", "accuracy", "speedup", "vs node with rule")
    show("Two nodes by the wall clock", head, lines(read(args.out)))
    draw({args.out.with_suffix(".png"): lambda: figure(read(args.out), args.seconds)}, dpi=150)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
