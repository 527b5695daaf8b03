"""Train with elastic gossip in a plain PyTorch loop, without Lightning.

    torchrun --nproc-per-node 4 examples/plain_loop.py --epochs 5

To resume, run it again with `--epochs 10 --resume`. The script prints the test accuracy of the
consensus model, and the consensus distance.

On Windows, where torchrun fails, start each rank with RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT set.
"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from common.devices import add_accelerator_option, choose_device
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from lightning_gossip import Gossip


def blobs(rows: int, seed: int) -> TensorDataset:
    """Return two classes, separated by the sum of eight features."""
    x = torch.randn(rows, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x.sum(1) > 0).long())


def accuracy(model: nn.Module, data: TensorDataset) -> float:
    x, y = (tensor.to(next(model.parameters()).device) for tensor in data.tensors)
    model.eval()
    with torch.no_grad():
        right = (model(x).argmax(1) == y).float().mean()
    model.train()
    return float(right)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=5, help="total number of epochs, including those before --resume")
    parser.add_argument("--period", type=int, default=4, help="sync interval in steps")
    parser.add_argument("--asynchronous", action="store_true", help="gossip without waiting for stragglers")
    parser.add_argument("--folder", type=Path, default=Path("runs/plain_loop"), help="folder for the checkpoints")
    parser.add_argument("--resume", action="store_true", help="continue from the checkpoints in --folder")
    add_accelerator_option(parser)
    args = parser.parse_args()

    dist.init_process_group("gloo")
    local_rank = int(os.environ.get("LOCAL_RANK", dist.get_rank()))
    device = choose_device(args.accelerator, local_rank, int(os.environ.get("LOCAL_WORLD_SIZE", dist.get_world_size())))
    torch.manual_seed(1)
    file = args.folder / f"rank_{dist.get_rank()}.pt"
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    data = blobs(512, seed=1)
    test = blobs(512, seed=2)
    sampler: DistributedSampler = DistributedSampler(data)
    loader = DataLoader(data, 16, sampler=sampler)

    with Gossip(model, alpha=0.5, period=args.period, asynchronous=args.asynchronous) as gossip:
        first = 0
        if args.resume:
            saved = torch.load(file)
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
            gossip.load_state_dict(saved["gossip"])
            first = saved["epoch"]
        for epoch in range(first, args.epochs):
            sampler.set_epoch(epoch)
            for x, y in loader:
                with gossip.step():  # in a round, the replicas mix at the end of this block
                    optimizer.zero_grad()
                    nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
                    optimizer.step()
            with gossip.consensus() as distance:  # temporarily the mean of the replicas
                if dist.get_rank() == 0:
                    print(f"epoch {epoch + 1}: accuracy {accuracy(model, test):.3f}, distance {distance:.4f}")
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "gossip": gossip.state_dict()}
        file.parent.mkdir(parents=True, exist_ok=True)
        torch.save(state | {"epoch": args.epochs}, file)
        gossip.adopt_consensus()
    if dist.get_rank() == 0:
        print(f"consensus model: accuracy {accuracy(model, test):.3f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
