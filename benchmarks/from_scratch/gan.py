"""How far a small GAN ends from its data under Downpour and LocalSGD, beside DDP.

    python -m benchmarks.from_scratch.gan --results-dir logs/results  # a minute per seed
    python -m benchmarks.from_scratch.gan --table  # print the stored results

Two ranks learn a noisy parabola. It has no separate modes, whose collapse would hide the strategies' differences. The
result is the sliced Wasserstein distance between generated and real samples, so lower is better.
"""

import math
from collections.abc import Iterator
from functools import partial
from itertools import product
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.nn.functional import l1_loss, softplus
from torch.utils.data import DataLoader

from benchmarks import RESULTS
from benchmarks.from_scratch.ratios import grouped
from benchmarks.shared.models import leaky_mlp
from benchmarks.shared.options import listed, make_parser
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.recommended import LINES
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import median_and_range, show
from benchmarks.shared.trainer import make_trainer, quieten
from lightning_gossip import LocalSGDStrategy

RANKS, STEPS, BATCH_SIZE, LATENT_SIZE = 2, 800, 64, 8
STRATEGIES = {
    "ddp": partial(DDPStrategy, find_unused_parameters=True),
    "recommended": LINES["downpour-within"],
    "every-fifth": partial(LINES["downpour-within"], n_push=5, n_pull=5),
    "every-step": partial(LINES["downpour-within"], n_push=1, n_pull=1),
    "every-step-plain": partial(LINES["downpour-within"], n_push=1, n_pull=1, orthogonalize=False, adaptive_lr_scale=1),
    "local-sgd": partial(LocalSGDStrategy, adaptive_lr_scale=math.sqrt(2)),
    "local-sgd-unscaled": partial(LocalSGDStrategy, adaptive_lr_scale=1),
}


def real(count: int) -> Tensor:
    x = 4 * torch.rand(count) - 2
    return torch.stack([x, x**2 - 1], dim=1) + 0.3 * torch.randn(count, 2)


def sliced_wasserstein(first: Tensor, second: Tensor) -> float:
    """Return the Wasserstein distance of two equally large sets of points, as the mean over 64 projections."""
    angles = torch.arange(64) * math.pi / 64
    directions = torch.stack([angles.cos(), angles.sin()])
    return l1_loss((first @ directions).msort(), (second @ directions).msort()).item()


class GAN(pl.LightningModule):
    """Alternates between discriminator and generator, with the non-saturating loss and Adam."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.generator, self.discriminator, self.seed = leaky_mlp(LATENT_SIZE, 2), leaky_mlp(2, 1), seed

    def fake(self, count: int) -> Tensor:
        return self.generator(torch.randn(count, LATENT_SIZE))

    def discriminator_loss(self) -> Tensor:
        on_real, on_fake = self.discriminator(real(BATCH_SIZE)), self.discriminator(self.fake(BATCH_SIZE))
        return (softplus(-on_real) + softplus(on_fake)).mean()

    def generator_loss(self) -> Tensor:
        return softplus(-self.discriminator(self.fake(BATCH_SIZE))).mean()

    def on_train_start(self) -> None:
        torch.manual_seed(100 + RANKS * self.seed + self.global_rank)  # each rank draws its own samples

    def training_step(self, batch: Tensor) -> None:
        losses = self.discriminator_loss, self.generator_loss
        for loss, optimizer, scheduler in zip(losses, self.optimizers(), self.lr_schedulers(), strict=True):
            with self.toggled_optimizer(optimizer):
                optimizer.zero_grad()
                self.manual_backward(loss())
                optimizer.step()
            scheduler.step()

    def configure_optimizers(self) -> Any:
        networks = self.discriminator, self.generator
        optimizers = [torch.optim.Adam(network.parameters(), 2e-3, (0.5, 0.999), fused=True) for network in networks]
        return optimizers, [torch.optim.lr_scheduler.CosineAnnealingLR(each, STEPS) for each in optimizers]


def final_distance(line: str, seed: int) -> float:
    """Train one rank, and return the final generator's distance from the data."""
    torch.manual_seed(seed)
    model = GAN(seed)
    make_trainer(devices=RANKS, strategy=STRATEGIES[line](), max_epochs=1).fit(model, DataLoader(range(STEPS)))
    torch.manual_seed(0)
    return sliced_wasserstein(model.fake(20_000), real(20_000))


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield each strategy with its number of seeds and its distance."""
    for runs in grouped(rows, "line"):
        yield runs[0]["line"], str(len(runs)), median_and_range([float(run["distance"]) for run in runs], ".3f")


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--seeds", type=listed(int), default=[0, 1, 2, 3, 4], help="seeds of the initial weights and the samples")
    add_results_options(parser, RESULTS / "gan.csv")
    args = parser.parse_args()
    torch.set_num_threads(1)
    quieten()
    for seed, line in () if args.table else product(args.seeds, STRATEGIES):
        if not find(read(args.out), run := {"line": line, "seed": seed}):
            distance, _ = run_ranks(RANKS, partial(final_distance, line, seed), seconds=600, own_store=True)
            append(args.out, [run | {"distance": distance}], digits=5)
    show("Distance of a GAN from its data", ("line", "seeds", "distance"), lines(read(args.out)))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
