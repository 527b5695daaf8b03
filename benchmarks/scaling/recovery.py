"""MNIST on 32 nodes, of which a quarter is killed at once and restarted, beside the same run without a fault.

python -m benchmarks.scaling.recovery --data-dir DIR --results-dir logs/results  # needs root

The nodes are those of `benchmarks.scaling`. They train an MLP 784-32-10 with elastic gossip. The kill comes in the
middle of the second epoch, and the restart once the survivors have begun the third.
"""

from __future__ import annotations

import json
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from common import image_data
from common.tensor_data import Labelled
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

from benchmarks import RESULTS
from benchmarks.scaling.cluster import Cluster
from benchmarks.scaling.node import warm_up
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import at_least, csv_file, make_parser
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from lightning_gossip import ElasticGossipStrategy, GossipMonitor, RankTensorBoardLogger

EPOCHS, BATCH_SIZE = 8, 64


class Classifier(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Sequential(nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))
        self.accuracy = MulticlassAccuracy(10, average="micro")
        self.members: list[int] = []

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        if self.trainer.is_global_zero:
            Path(f"../at_{self.current_epoch}_{batch_idx}").touch()
        return nn.functional.cross_entropy(self.network(batch[0] / 255), batch[1])

    def validation_step(self, batch: Any) -> None:
        self.accuracy.update(self.network(batch[0] / 255), batch[1])
        self.log("val_acc", self.accuracy)

    def on_train_epoch_end(self) -> None:
        self.members.append(len(self.trainer.strategy.members))

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), 0.2, 0.9, nesterov=True)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)]


def fit(nodes: int, train_set: Labelled, test_set: Labelled) -> None:
    pl.seed_everything(0)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=nodes,
        strategy=ElasticGossipStrategy(period=8, delay=7, wire_dtype="int8", shared_memory=False, min_replicas=2),
        max_epochs=EPOCHS,
        logger=RankTensorBoardLogger("logs"),
        callbacks=[GossipMonitor()],
        enable_progress_bar=False,
    )
    loaders = DataLoader(TensorDataset(*train_set), BATCH_SIZE, shuffle=True), DataLoader(TensorDataset(*test_set), 512)
    trainer.fit(model := Classifier(), *loaders)
    if trainer.is_global_zero:
        result = {"accuracy": 100 * trainer.callback_metrics["val_acc"].item(), "joined": trainer.strategy.joined}
        Path("../result").write_text(json.dumps(result | {"members_by_epoch": " ".join(map(str, model.members))}))


def measure(nodes: int, killed: int, data: tuple[Labelled, Labelled]) -> dict[str, Any]:
    job, victims = partial(fit, nodes, *data), range(nodes - killed, nodes)
    with tempfile.TemporaryDirectory() as folder, Cluster(nodes, Path(folder)) as cluster:
        cluster.jobs.start_store()
        ranks = [cluster.jobs.start(node, job) for node in range(nodes)]
        cluster.until(Path(folder, f"at_1_{len(data[0].labels) // nodes // BATCH_SIZE // 2}").exists, 600, ranks)
        for node in reversed(victims):
            ranks.pop(node).kill()
        cluster.until(Path(folder, "at_2_0").exists, 600, ranks)
        cluster.finish(ranks + [cluster.jobs.start(node, job) for node in victims])
        return json.loads(Path(folder, "result").read_text())


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    parser.add_argument("--nodes", type=at_least(4), default=32, help="number of nodes")
    parser.add_argument("--data-dir", type=Path, help="MNIST, as for examples/mnist.py; downloaded if left out")
    parser.add_argument("--out", type=csv_file, default=RESULTS / "scaling_recovery.csv", help="existing rows are kept")
    add_results_dir(parser)
    args = parser.parse_args(arguments)
    image_data.prepare(source := image_data.SOURCES["mnist"], args.data_dir)
    data = image_data.read(source, args.data_dir)
    warm_up()
    for killed in (args.nodes // 4, 0):
        if not find(read(args.out), key := {"nodes": args.nodes, "killed": killed}):
            with exiting():
                append(args.out, [key | measure(args.nodes, killed, data)])
    print(args.out.read_text())
    report_if_all_skipped(args.out)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
