"""Start parameter-server shards inside the test process."""

from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

from torch.distributed import HashStore, Store

from helpers.downpour_client import Client
from helpers.threaded_ranks import Rank
from helpers.waiting import TIMEOUT
from lightning_gossip.parameter_server.server.accept import ShardServer
from lightning_gossip.parameter_server.server.shard import Shard
from lightning_gossip.transport.link import link_device


@dataclass
class Shards:
    """A context manager that runs shards in threads of this process."""

    count: int
    timeout: timedelta = TIMEOUT
    servers: list[ShardServer] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._stores = {f"shard:{number + 1}": HashStore() for number in range(self.count)}
        self.addresses = tuple(self._stores)
        for address, store in self._stores.items():
            self.servers.append(ShardServer(store, partial(_itself, store), link_device(), self.timeout, address))

    def connect(self, address: str, timeout: timedelta) -> Store:
        return self._stores[address]

    def client(self, rank: Rank, **kwargs: Any) -> Client:
        return Client(self.addresses, rank.coordinator, connect=self.connect, **kwargs)

    def shard(self, number: int = 0) -> Shard:
        shard = self.servers[number].registry.shard
        assert shard is not None
        return shard

    def __enter__(self) -> Shards:
        return self

    def __exit__(self, *exception: object) -> None:
        for server in self.servers:
            server.close()


def _itself(store: Store) -> Store:
    return store
