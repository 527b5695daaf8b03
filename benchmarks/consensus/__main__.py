"""Compare the validated loss of the consensus model, sent as 4-bit differences, with that of the exact mean.

    python -m benchmarks.consensus --schemes local-sgd,diloco,gossip --ranks 2,3 --results-dir logs/results

Forked ranks train all weights of a small language model in a plain loop, and validate three times. Existing rows are
not computed again.
"""

import itertools
import os
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from common.language_model import cosine

from benchmarks import RESULTS
from benchmarks.consensus.task import FineTuning
from benchmarks.shared.options import at_least, listed, make_parser
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import show
from lightning_gossip import DiLoCo, Gossip, LocalSGD
from lightning_gossip.replica.consensus.averaging import Averaging
from lightning_gossip.replica.consensus.model import Consensus

SCHEMES = {
    "local-sgd": LocalSGD,
    "diloco": partial(DiLoCo, outer_lr=0.7, outer_momentum=0.5),
    "gossip": Gossip,
    "auto": LocalSGD,
}
"""The last one has ``period="auto"``, and makes the blocking sync that precedes a validation under Lightning."""
RATES = {"pretrained": 2e-4, "random": 1e-3}
"""The peak learning rate, by the weights at the start."""
PERIOD, VALIDATIONS, BATCH = 15, 3, 2


def train(task: FineTuning, case: dict[str, Any], out: Path) -> None:
    """Train one rank; rank 0 writes a row for each validation."""
    dist.init_process_group("gloo")
    torch.set_num_threads(1)
    torch.manual_seed(case["seed"])
    rank, steps, network = dist.get_rank(), case["steps"], task.network()
    if case["start"] == "random":
        for matrix in (p for p in network.parameters() if p.ndim > 1):
            torch.nn.init.normal_(matrix, std=0.02)
    optimizer = torch.optim.AdamW(network.parameters(), RATES[case["start"]], (0.9, 0.95), weight_decay=0, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / 10, cosine(step / steps, 0.1))
    )
    batches, rows = task.batches(BATCH, rank, case["ranks"], case["seed"]), []
    period = "auto" if case["scheme"] == "auto" else PERIOD
    options = {"period": period, "wire_dtype": "int4", "overlap": True, "adaptive_lr_scale": 1}
    with SCHEMES[case["scheme"]](network, **options) as replicas:
        for step, batch in zip(range(1, steps + 1), batches, strict=False):
            with replicas.step():
                optimizer.zero_grad()
                task.loss(network, batch).backward()
                optimizer.step()
            schedule.step()
            if step % (steps // VALIDATIONS) == 0:
                rows.append(case | {"step": step} | validate(task, network, replicas))
    if rank == 0:
        append(out, rows, digits=7)
    dist.destroy_process_group()


@torch.no_grad()
def validate(task: FineTuning, network: torch.nn.Module, replicas: Any) -> dict[str, Any]:
    """Return both losses on rank 0, and the size of the rounded consensus model in models of float32."""

    def loss() -> float | None:
        return task.measure(network) if dist.get_rank() == 0 else None

    replicas.wait_for_all()
    run, exact = replicas._run, Consensus(network)
    run.settle("the exact mean")
    exact.averaging = Averaging(run.exchange.consensus_weight)
    exact.build()
    exact.enter()
    found = {"exact": loss()}
    exact.leave()
    sent = -replicas.stats.bytes_sent
    run.meet("a validation")
    sent += replicas.stats.bytes_sent
    with patch.object(dist, "all_gather", wraps=dist.all_gather) as gathers:
        with patch.object(dist, "all_reduce", wraps=dist.all_reduce) as sums, replicas.consensus():
            found["rounded"] = loss()
    parts = 1 if dist.get_world_size() == 2 else dist.get_world_size()  # more ranks gather one part each
    sent += parts * sum(call.args[1].nbytes for call in gathers.mock_calls)
    sent += sum(call.args[0].nbytes for call in sums.mock_calls)
    return found | {"models": sent / sum(p.nbytes for p in network.parameters())}


def main() -> None:
    """Measure the missing rows, and print all."""
    parser = make_parser(__spec__, __doc__)
    parser.add_argument("--model", default="EleutherAI/pythia-14m", help="a causal language model of Hugging Face")
    parser.add_argument("--starts", type=listed(str), default="pretrained,random", help=f"of {', '.join(RATES)}")
    parser.add_argument("--schemes", type=listed(str), default=",".join(SCHEMES), help=f"of {', '.join(SCHEMES)}")
    parser.add_argument("--ranks", type=listed(at_least(2)), default="2", help="numbers of replicas")
    parser.add_argument("--seeds", type=listed(int), default="0", help="seeds of the data's order")
    parser.add_argument("--steps", type=at_least(VALIDATIONS), default=222, help="number of steps of each rank")
    parser.add_argument("--out", type=Path, default=RESULTS / "consensus.csv", help="file of the rows")
    add_results_dir(parser)
    args = parser.parse_args()
    if unknown := (set(args.starts) - set(RATES)) | (set(args.schemes) - set(SCHEMES)):
        parser.error(f"unknown start or scheme: {', '.join(sorted(unknown))}")
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    torch.set_num_threads(1)  # a process with threads cannot fork
    task = FineTuning(args.model)
    for values in itertools.product(args.starts, args.schemes, args.ranks, args.seeds):
        case = {"model": args.model, "steps": args.steps}
        case |= dict(zip(("start", "scheme", "ranks", "seed"), values, strict=True))
        if not find(read(args.out), case):
            run_ranks(case["ranks"], partial(train, task, case, args.out), seconds=1800)
    names, shown = ("start", "scheme", "ranks", "seed", "step"), []
    for row in read(args.out):
        exact, rounded, models = (float(row[name]) for name in ("exact", "rounded", "models"))
        shown.append([*(row[name] for name in names), f"{exact:.4f}", f"{rounded / exact - 1:+.3%}", f"{models:.2f}"])
    show("the consensus model from rounded differences", (*names, "exact mean's loss", "rounded", "models"), shown)
    report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
