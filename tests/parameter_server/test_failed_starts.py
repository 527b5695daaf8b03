"""A worker that cannot start its training says why, and leaves no connection open."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from helpers.downpour_client import Client
from helpers.threaded_ranks import run_ranks
from helpers.threaded_shards import Shards
from helpers.waiting import until
from torch import nn
from torch.distributed import DistNetworkError

from lightning_gossip.parameter_server import shard_links
from lightning_gossip.parameter_server.protocol import Message
from lightning_gossip.parameter_server.shard_links import ShardLost
from lightning_gossip.parameter_server.worker.worker_ids import Workers


def parameters(size=2, dtype=torch.float32, requires_grad=True):
    return {"theta": nn.Parameter(torch.zeros(size, dtype=dtype), requires_grad)}


def run_worker(body):
    def run(rank):
        with closing(shards.client(rank)) as client:
            return body(client)

    with Shards(1) as shards:
        return run_ranks(1, run)[0]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"requires_grad": False}, "at least one that requires a gradient"),
        ({"dtype": torch.float8_e5m2}, "cannot hold 'theta' of dtype float8_e5m2. Use one of"),
    ],
    ids=["frozen", "dtype"],
)
def test_parameters_that_the_server_cannot_train_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        run_worker(lambda client: client.start(parameters(**options)))


def test_a_second_training_needs_the_same_parameters():
    with pytest.raises(ValueError, match="differ from those on the shards"):
        run_worker(lambda client: [client.start(parameters(size)) for size in (2, 3)])


def test_a_step_needs_a_training():
    with pytest.raises(RuntimeError, match="no running training"):
        run_worker(lambda client: client.end_step(parameters()))


def test_a_checkpoint_outside_a_training_keeps_the_step():
    def body(client):
        client.exchange.load_state_dict({"step": 7})
        return client.exchange.state_dict()

    assert run_worker(body) == {"step": 7}


def test_the_first_worker_cannot_resume_without_the_servers_state():
    def body(client):
        client.start(parameters())
        client.load_state_dict(client.state_dict())
        client.start(parameters())

    with pytest.raises(ValueError, match="cannot resume from its own state alone"):
        run_worker(body)


def test_a_leader_without_the_servers_state_does_not_wait_for_it():
    def body(client):
        client.start(parameters())
        client._pending.training += 1
        client._pending.begin(Message.INITIALISE, first=None, warms_up=False)

    with pytest.raises(RuntimeError, match="lost before it had sent it"):
        run_worker(body)


def test_a_restarted_worker_has_no_number_before_it_is_admitted():
    with pytest.raises(RuntimeError, match="worker 1 cannot join: no member has admitted it"):
        Workers(SimpleNamespace(rank=1, world_size=2, incarnation=1, changes=[]))


def test_a_joiner_that_reaches_only_one_shard_disconnects_and_ends_alone(monkeypatch):
    monkeypatch.setattr(shard_links, "ShardConnection", Mock(return_value=(connection := Mock())))
    connect = Mock(side_effect=[Mock(), DistNetworkError("Connection refused")])

    def body(rank):
        with closing(Client(("shard:1", "shard:2"), rank.coordinator, connect)) as client:
            client.parameters = parameters()
            client.join(step=5)

    with pytest.raises(ShardLost, match="Connection refused") as lost:
        run_ranks(1, body)
    assert not lost.value.ends_run
    until(lambda: connection.close.called)
