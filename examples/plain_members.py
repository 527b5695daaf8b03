"""Train with elastic gossip in a plain PyTorch loop, without Lightning, where ranks can fail and rejoin.

    lightning-gossip store --port 29500 &                              # on a node that keeps running
    for rank in 0 1 2; do python examples/plain_members.py --rank $rank & done; wait

Kill any of the ranks: the others continue. Start it again with the same arguments: it joins with the state of one of
the others.
"""

import argparse

import torch
from common.devices import add_accelerator_option, choose_device
from plain_loop import accuracy, blobs
from torch import nn
from torch.distributed import TCPStore

from lightning_gossip import Gossip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rank", type=int, required=True, help="rank of this process")
    parser.add_argument("--ranks", type=int, default=3, help="world size")
    parser.add_argument("--min-replicas", type=int, default=1, help="end if fewer ranks are left")
    parser.add_argument("--store", default="127.0.0.1:29500", help="address of the store, default: %(default)s")
    parser.add_argument("--steps", type=int, default=400, help="number of optimizer steps")
    parser.add_argument(
        "--until", type=int, default=0, help="continue after --steps until this number of ranks is active"
    )
    parser.add_argument("--period", type=int, default=4, help="sync interval in steps")
    parser.add_argument("--asynchronous", action="store_true", help="gossip without waiting for stragglers")
    add_accelerator_option(parser)
    args = parser.parse_args()

    device = choose_device(args.accelerator, args.rank, args.ranks)
    host, port = args.store.split(":")
    store = TCPStore(host, int(port))
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    data = blobs(512, seed=1)
    test = blobs(512, seed=2)
    membership = {"store": store, "rank": args.rank, "world_size": args.ranks, "min_replicas": args.min_replicas}
    options = {"period": args.period, "asynchronous": args.asynchronous, "on_heal": optimizer.state.clear}

    with Gossip(model, alpha=0.5, **options, **membership, state=optimizer.state_dict) as gossip:
        if gossip.given is not None:  # this process joins the others and replaces a lost rank
            optimizer.load_state_dict(gossip.given)
            print(f"rank {args.rank} joins at step {gossip.steps}", flush=True)
        while gossip.steps < args.steps or len(gossip.members) < args.until:
            draw = torch.Generator().manual_seed(gossip.steps * args.ranks + args.rank)  # a new draw per rank and step
            rows = torch.randint(len(data), (16,), generator=draw)
            x, y = data[rows]
            with gossip.step():
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
                optimizer.step()
            if gossip.steps % 40 == 0:
                with gossip.consensus() as distance:
                    if gossip.members[0] == args.rank:  # of the active ranks
                        ranks = f"ranks {', '.join(map(str, gossip.members))}"
                        result = f"accuracy {accuracy(model, test):.3f}, distance {distance:.4f}"
                        print(f"step {gossip.steps}: {result}, {ranks}", flush=True)
        gossip.adopt_consensus()
    print(f"rank {args.rank}: the consensus model's accuracy is {accuracy(model, test):.3f}")


if __name__ == "__main__":
    main()
