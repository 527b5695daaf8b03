"""Train with elastic gossip in a loop of Lightning Fabric, which launches the ranks.

    python examples/fabric_loop.py --devices 4 --epochs 5

To resume, run it again with `--epochs 10 --resume`. The script prints the test accuracy of the
consensus model, and the consensus distance.
"""

import argparse
from pathlib import Path

import torch
from common.devices import add_accelerator_option, choose_accelerator
from lightning.fabric import Fabric
from plain_loop import accuracy, blobs
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from lightning_gossip import Gossip, ReplicaFabricStrategy


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, default=4, help="number of ranks")
    parser.add_argument("--epochs", type=int, default=5, help="total number of epochs, including those before --resume")
    parser.add_argument("--period", type=int, default=4, help="sync interval in steps")
    parser.add_argument("--folder", type=Path, default=Path("runs/fabric_loop"), help="folder for the checkpoints")
    parser.add_argument("--resume", action="store_true", help="continue from the checkpoints in --folder")
    add_accelerator_option(parser)
    args = parser.parse_args()

    accelerator = choose_accelerator(args.accelerator, args.devices)
    fabric = Fabric(accelerator=accelerator, devices=args.devices, strategy=ReplicaFabricStrategy())
    fabric.launch()
    fabric.seed_everything(1)
    network = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2))
    model, optimizer = fabric.setup(network, torch.optim.SGD(network.parameters(), lr=0.1, momentum=0.9))
    data = blobs(512, seed=1)
    test = blobs(512, seed=2)
    sampler: DistributedSampler = DistributedSampler(data, fabric.world_size, fabric.global_rank)
    loader = DataLoader(data, 16, sampler=sampler)  # Fabric's own restarts its epoch count on resume
    file = args.folder / f"rank_{fabric.global_rank}.pt"

    with Gossip(model, alpha=0.5, period=args.period) as gossip:
        first = 0
        if args.resume:
            saved = torch.load(file)
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
            gossip.load_state_dict(saved["gossip"])
            first = saved["epoch"]
        for epoch in range(first, args.epochs):
            sampler.set_epoch(epoch)
            for batch in loader:
                x, y = fabric.to_device(batch)
                with gossip.step():  # in a round, the replicas mix at the end of this block
                    optimizer.zero_grad()
                    fabric.backward(nn.functional.cross_entropy(model(x), y))
                    optimizer.step()
            with gossip.consensus() as distance:  # temporarily the mean of the replicas
                fabric.print(f"epoch {epoch + 1}: accuracy {accuracy(model, test):.3f}, distance {distance:.4f}")
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "gossip": gossip.state_dict()}
        file.parent.mkdir(parents=True, exist_ok=True)
        torch.save(state | {"epoch": args.epochs}, file)
        gossip.adopt_consensus()
    fabric.print(f"consensus model: accuracy {accuracy(model, test):.3f}")


if __name__ == "__main__":
    main()
