"""The run of :mod:`.training` in one process."""

import torch
from common.tensor_data import Labelled
from torch import nn

from benchmarks.non_iid.training import SETUPS, Case, accuracy, batches_of, make_model, make_optimizer
from benchmarks.shared.simulation import Method, Orthogonalization, Replica, Simulator
from lightning_gossip.compression.select import codec_for
from lightning_gossip.rules import orthogonal
from lightning_gossip.rules.outer import OuterStep


def method_of(case: Case) -> Method:
    """Return the simulator's settings for the arguments that real ranks get."""
    if (setup := SETUPS[case.setup]) is None:
        return Method(exchange=case.setup, nodes=case.ranks)
    options = setup.keywords
    gain = options.get("orthogonalize", False)
    if gain is True:
        gain = orthogonal.default_gain(case.ranks, options.get("outer_momentum", 0.0))
    rule = Orthogonalization(gain, orthogonal.WARMUP, orthogonal.INTERVAL, nn.Module.parameters)
    return Method(
        exchange="gossip" if "peers" in options else "rounds",
        nodes=case.ranks,
        period=options["period"],
        codec=codec_for(options.get("wire_dtype")),
        outer=OuterStep(options.get("outer_lr", 1.0), options.get("outer_momentum", 0.0)),
        peers=options.get("peers", "all"),
        orthogonalization=rule if gain else None,
    )


def simulate(case: Case, train_set: Labelled, test_set: Labelled) -> dict[str, float | None]:
    """Return what :func:`.training.train` does."""

    def make_replica() -> Replica:
        model = make_model(case, train_set)
        _, scheduler = make_optimizer(case, list(model.parameters()))
        return Replica(model, lambda batch: nn.functional.cross_entropy(model(batch[0]), batch[1]), [scheduler])

    simulator = Simulator(make_replica, method_of(case))
    batches = torch.stack([batches_of(rank, case, train_set.labels) for rank in range(case.ranks)], dim=1)
    simulator.train(list(map(train_set.part, of_ranks)) for of_ranks in batches)
    scores = [accuracy(node.model, test_set) for node in simulator.nodes]
    return {
        "consensus": None if case.setup == "alone" else accuracy(simulator.consensus(), test_set),
        "worst": min(scores),
        "best": max(scores),
        "megabytes": simulator.exchange.bytes_sent / 1e6,
    }
