"""A small network that FSDP2 shards, and a record of its steps."""

import torch
from helpers.forked_fit import Linear, Recorder
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor


def whole_state(module):
    return {name: v.full_tensor() if isinstance(v, DTensor) else v.clone() for name, v in module.state_dict().items()}


class Network(Linear):
    """Has odd sizes, and a last layer of which the second rank gets nothing."""

    def __init__(self, shards=True, **options):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.shards, self.options = self.layers().double(), shards, options

    def layers(self):
        return nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 1))

    def configure_model(self):
        if self.shards and not hasattr(self.layer, "reshard"):
            for part in (self.layer[0], self.layer):
                fully_shard(part, mesh=self.device_mesh["member"], **self.options)


class Steps(Recorder):
    """Records the whole replica at the start, after each batch and at the end."""

    def on_train_start(self, trainer, module, *args):
        self.seen.setdefault("steps", []).append(whole_state(module))

    on_train_batch_end = on_train_start

    def on_validation_end(self, trainer, module):
        self.seen.setdefault("distances", []).append(trainer.strategy.consensus_distance or 0.0)

    def on_train_end(self, trainer, module):
        self.seen |= {"state": whole_state(module), "bytes": trainer.strategy.exchange.stats.bytes_sent}

    def on_fit_end(self, trainer, module):
        self.seen["metrics"] = {name: float(value) for name, value in trainer.callback_metrics.items()}
        torch.save(self.seen, self.folder / f"rank_{trainer.global_rank}.pt")
