"""Final loss with the momentum in the exchange, beside DDP and the other recipes, on 2 to 16 simulated nodes.

python -m benchmarks.from_scratch.outer_momentum --data-dir DIR --results-dir logs/results  # measure the missing runs
python -m benchmarks.from_scratch.outer_momentum --table  # print the stored results
"""

import math
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path

import torch
from common.tensor_data import Labelled
from torch import Tensor, nn

from benchmarks import RESULTS
from benchmarks.from_scratch.ratios import grouped
from benchmarks.from_scratch.simulation import Case, Simulation
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.shared.machine import one_thread
from benchmarks.shared.options import add_cifar10_dir, listed, make_parser, one_of
from benchmarks.shared.recommended import LINES
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append_missing, read
from benchmarks.shared.tables import show, spread
from lightning_gossip.rules.orthogonal import default_gain
from lightning_gossip.rules.outer import OuterStep

SEEDS = [3, 4, 5]
"""No choice of the recipe's constants has used these."""

SETTING = ("task", "split", "nodes", "recipe")
_GOSSIP = LINES["gossip-outer"].keywords
_OUTER_MOMENTUM = _GOSSIP["outer_momentum"]


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """The settings of a strategy and of its optimizer.

    Attributes:
        method: as in :class:`.Case`. Gossip is not compressed, and LocalSGD sends 4 bits per weight.
        period, delay, outer_momentum, orthogonalize: as in the strategies.
        has_momentum: whether the optimizer keeps the task's momentum. If not, it has the recipe's learning rate.
        lr: a further factor on the learning rate.
    """

    method: str
    period: int = 8
    delay: int = 0
    outer_momentum: float = 0.0
    orthogonalize: bool | float = False
    has_momentum: bool = True
    lr: float = 1.0

    def gain(self, nodes: int) -> float:
        """Return the gain of the orthogonalization, or 0."""
        if self.orthogonalize is True:
            return default_gain(nodes, self.outer_momentum)
        return float(self.orthogonalize)


_plain = Recipe(method="gossip", period=_GOSSIP["period"], delay=_GOSSIP["delay"])
_outer = replace(_plain, outer_momentum=_OUTER_MOMENTUM, has_momentum=False)
RECIPES = {
    "ddp": Recipe(method="ddp"),
    "ddp-lr2": Recipe(method="ddp", lr=2.0),
    "gossip": _plain,
    "gossip-orthogonalized": replace(_plain, orthogonalize=True),
    "outer": _outer,
    "outer-gain2": replace(_outer, orthogonalize=2),
    "outer-gain4": replace(_outer, orthogonalize=4),
    "both-momenta": replace(_outer, has_momentum=True),
    "local-sgd-orthogonalized": Recipe(method="local-sgd", orthogonalize=True),
    "local-sgd-period2": Recipe(method="local-sgd", period=2),
    "diloco-gain2": Recipe(method="local-sgd", outer_momentum=_OUTER_MOMENTUM, has_momentum=False, orthogonalize=2),
    "downpour": Recipe(method="downpour", period=16),
    "downpour-orthogonalized": Recipe(method="downpour", period=16, orthogonalize=True),
}
_ROUNDS = ("local-sgd-orthogonalized", "diloco-gain2")
_BY_CLASS = (
    "ddp",
    "gossip",
    "gossip-orthogonalized",
    "outer",
    "outer-gain2",
    "local-sgd-period2",
    "downpour",
    "downpour-orthogonalized",
)


@dataclass(frozen=True)
class Run:
    """The settings that identify a row. ``split`` is ``"iid"``, or ``"classes"`` if each node has its own."""

    task: str
    split: str
    nodes: int
    recipe: str
    seed: int


def planned(seeds: list[int]) -> Iterator[Run]:
    """Yield the recipes and DDP with each seed, and with the first one also what they are compared with."""
    tasks = ("resnet", "gpt-small")
    for seed in seeds:
        is_first = seed == seeds[0]
        for nodes, task in product((4, 2, 8, 16), tasks):
            recipes = ["outer", "outer-gain4" if nodes == 16 else "outer-gain2"]
            if is_first:
                recipes += ["gossip", "gossip-orthogonalized", "ddp", "ddp-lr2"]
            else:
                recipes.append(better_ddp(task, nodes))
            yield from (Run(task, "iid", nodes, recipe, seed) for recipe in recipes)
        yield from (Run(task, "iid", 4, recipe, seed) for task, recipe in product(tasks, _ROUNDS))
        if is_first:
            yield Run("resnet", "iid", 4, "both-momenta", seed)
            yield from (Run("resnet", "classes", 4, recipe, seed) for recipe in _BY_CLASS)


def better_ddp(task: str, nodes: int) -> str:
    """Return DDP with the learning rate that was better with the first of ``SEEDS``."""
    return "ddp-lr2" if (task, nodes) in (("resnet", 4), ("resnet", 8), ("gpt-small", 16)) else "ddp"


def simulation_of(run: Run, data_dir: Path | None) -> Simulation:
    """Return the simulation of a run, before its first step."""
    recipe = RECIPES[run.recipe]
    task = TASKS[run.task]
    if not recipe.has_momentum:
        task = task.without_momentum()
    case = Case(
        task=run.task,
        method=recipe.method,
        nodes=run.nodes,
        period=recipe.period,
        lr=recipe.lr,
        gain=recipe.gain(run.nodes),
        seed=run.seed,
    )
    outer = OuterStep(momentum=recipe.outer_momentum)
    method = replace(case.as_method(), delay=recipe.delay, overlap=None, outer=outer)  # the strategies' default order
    simulation = Simulation(task, case, data_dir, method)
    if run.split == "classes":
        simulation.batches = batches_by_class(simulation.train_set.labels, simulation.batches.shape)
    return simulation


def batches_by_class(labels: Tensor, shape: torch.Size) -> Tensor:
    """Return sample indices of shape (steps, nodes, batch size). Each node draws from its part of the sorted labels."""
    steps, nodes, batch_size = shape
    shards = labels.argsort(stable=True).chunk(nodes)
    return torch.stack([shard[torch.randint(len(shard), (steps, batch_size))] for shard in shards], dim=1)


@torch.no_grad()
def accuracy(model: nn.Module, data: Labelled) -> float:
    """Return the percentage of correct labels."""
    model.eval()
    predicted = torch.cat([model(inputs).argmax(-1) for inputs in data.inputs.split(100)])
    return 100 * (predicted == data.labels).double().mean().item()


def measure(run: Run, data_dir: Path | None) -> dict[str, float]:
    """Train, and return the held-out loss and accuracy of the consensus model; NaN if the run diverges."""
    simulation = simulation_of(run, data_dir)
    loss = simulation.run()["loss"]
    if math.isnan(loss):
        return {"loss": loss, "accuracy": math.nan}
    return {"loss": loss, "accuracy": accuracy(simulation.simulator.consensus(), simulation.held_out)}


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield each setting with its number of seeds, and their mean and range."""
    rows = sorted(rows, key=lambda row: (row["task"], row["split"], int(row["nodes"])))
    for runs in grouped(rows, *SETTING):
        losses = spread([float(run["loss"]) for run in runs], ".3f")
        accuracies = spread([float(run["accuracy"]) for run in runs], ".1f")
        yield *(runs[0][name] for name in SETTING), str(len(runs)), losses, accuracies


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--recipes", type=listed(one_of(RECIPES)), default=list(RECIPES), help="the part of the plan to measure")
    add("--seeds", type=listed(int), default=SEEDS, help="seeds of the initial weights, the data order and the pairs")
    add_cifar10_dir(parser)
    add_results_options(parser, RESULTS / "outer_momentum.csv")
    args = parser.parse_args(arguments)
    for run in () if args.table else planned(args.seeds):
        if run.recipe in args.recipes:
            append_missing(args.out, asdict(run), partial(measure, run, args.data_dir))
    show("Final loss", (*SETTING, "seeds", "loss", "accuracy (%)"), lines(read(args.out)))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    with one_thread():
        main()
