"""Exchange 12 MB twice between two processes; print the remaining members and the time of each exchange."""

import json
import sys
import time
from datetime import timedelta

import torch
from torch import nn
from torch.distributed import PrefixStore, TCPStore

from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.link_pool import Links
from lightning_gossip.transport.pairwise.link_transport import LinkTransport


def main(rank: int, host: str, port: int) -> None:
    store = TCPStore(host, port, None, rank == 0, timedelta(seconds=60), wait_for_workers=False)
    step = 0
    coordinator = ElasticCoordinator(
        lambda: PrefixStore("run", store.clone()),
        rank,
        2,
        timedelta(seconds=60),
        FaultTolerance(lost_after=timedelta(seconds=5)),
        clock=lambda: step,
    )
    links = Links(store.clone(), f"rank{rank}", timedelta(seconds=60))
    parameter = nn.Parameter(torch.full((3_000_000,), float(rank)))
    exchange = PairwiseExchange(
        rank,
        2,
        Schedule("matching"),
        ElasticMixing(0.5),
        lambda: {"parameter": parameter},
        LinkTransport(links, coordinator, shared_memory=False),
        members=coordinator.members_at,
    )
    coordinator.begin(60)
    seconds = []
    for step in (1, 2):  # noqa: B007 - read by the coordinator
        start = time.monotonic()
        exchange.begin_step()
        exchange.end_step()
        seconds.append(time.monotonic() - start)
    coordinator.barrier("the end")
    print(
        json.dumps({"members": coordinator.members, "seconds": seconds, "value": float(parameter.mean())}), flush=True
    )
    exchange.close()
    coordinator.close()


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
