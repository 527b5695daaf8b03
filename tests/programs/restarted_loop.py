"""Loop without a Trainer for `torchrun --max-restarts`: it resumes from the last saved consensus model."""

import argparse
import json
import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import TCPStore

from lightning_gossip import Gossip

EPOCHS, STEPS = 4, 8


def place(kind: str) -> dict[str, Any]:
    """Return the arguments that `Gossip` needs to find the other ranks."""
    if kind == "fabric":
        from lightning.fabric import Fabric

        from lightning_gossip import ReplicaFabricStrategy

        Fabric(accelerator="cpu", devices=int(os.environ["WORLD_SIZE"]), strategy=ReplicaFabricStrategy()).launch()
    elif kind == "group":
        dist.init_process_group("gloo")
    else:
        store = TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False)
        who = {"rank": int(os.environ["RANK"]), "world_size": int(os.environ["WORLD_SIZE"])}
        return who | {"store": store, "min_replicas": 1}
    return {}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("out", type=Path)
    parser.add_argument("kind", choices=["fabric", "group", "store"])
    args = parser.parse_args()
    attempt, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), int(os.environ["RANK"])
    file = args.out / "consensus.pt"

    torch.manual_seed(rank)
    model = nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with Gossip(model, **place(args.kind)) as gossip:
        first = 0
        if file.exists():
            saved = torch.load(file)
            first = saved["epoch"]
            model.load_state_dict(saved["model"])
        for epoch in range(first, EPOCHS):
            for _ in range(STEPS):
                if attempt == 0 and epoch == 2 and rank == 1:
                    os._exit(7)
                with gossip.step():
                    x = torch.randn(16, 8)
                    optimizer.zero_grad()
                    nn.functional.mse_loss(model(x), x.sum(1, keepdim=True)).backward()
                    optimizer.step()
            with gossip.consensus():
                if rank == 0 and attempt == int(epoch >= 2):  # rank 0 may continue alone until it is stopped
                    torch.save({"model": model.state_dict(), "epoch": epoch + 1}, file.with_suffix(".part"))
                    file.with_suffix(".part").rename(file)
        gossip.adopt_consensus()
    state = {name: value.flatten().tolist() for name, value in model.state_dict().items()}
    result = {"attempt": attempt, "first": first, "state": state}
    (args.out / f"result_{rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
