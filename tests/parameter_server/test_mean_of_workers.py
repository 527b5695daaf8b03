"""How much of each worker's steps reaches the server with `reduction="mean"`."""

from contextlib import closing
from functools import partial

import pytest
import torch
from helpers.threaded_ranks import run_ranks
from helpers.threaded_shards import Shards
from torch import nn


@pytest.mark.parametrize(
    ("steps", "n_push", "expected"),
    [((3, 3), (1, 3), 1 / 2), ((24, 24), (1, 24), 1 / 2), ((3, 1), (1, 1), 10 / 16)],
    ids=["slow link", "very slow link", "fewer batches"],
)
def test_the_steps_of_all_workers_weigh_the_same(steps, n_push, expected):
    turns = 20

    def body(rank):
        parameters = {"theta": nn.Parameter(torch.zeros(2))}
        with closing(server.client(rank, n_push=n_push[rank.rank], reduction="mean")) as client:
            client.start(parameters)
            for turn in range(2 * turns):
                for _ in range(steps[rank.rank] if turn % 2 == rank.rank else 0):
                    parameters["theta"].data[rank.rank] += 1 / (turns * steps[rank.rank])
                    client.end_step(parameters)
                    client.drain()
                rank.coordinator.barrier("next turn")
            return client.pulled().views["theta"].tolist()

    with Shards(1) as server:
        assert run_ranks(2, body)[0] == pytest.approx([expected] * 2, abs=0.03)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("optimizer", [None, partial(torch.optim.SGD, lr=1.0)], ids=["adds", "SGD"])
def test_the_mean_of_the_smallest_16_bit_updates_is_not_rounded_away(dtype, optimizer):
    smallest = torch.finfo(dtype).eps

    def body(rank):
        parameters = {"theta": nn.Parameter(torch.ones(2, dtype=dtype))}
        with closing(server.client(rank, reduction="mean", server_optimizer=optimizer)) as client:
            client.start(parameters)
            parameters["theta"].data += smallest
            client.finish(parameters)
            rank.coordinator.barrier("all pushed")
            return client.pulled().views["theta"].tolist()

    with Shards(1) as server:
        assert run_ranks(4, body)[0] == [1 + smallest] * 2


@pytest.mark.parametrize(("saves", "loads"), [("sum", "mean"), ("mean", "mean"), ("mean", "sum")])
def test_a_server_state_loads_in_either_precision(saves, loads):
    """Earlier versions saved 16 bits with both reductions."""

    def state_of(reduction, loaded=None):
        def body(rank):
            parameters = {"theta": nn.Parameter(torch.ones(5, dtype=torch.bfloat16))}
            with closing(server.client(rank, reduction=reduction, server_optimizer=torch.optim.Adam)) as client:
                client.start(parameters, loaded)
                if loaded is None:
                    parameters["theta"].data += 1
                    client.end_step(parameters)
                client.finish(parameters)
                return client.server_state()

        with Shards(2) as server:
            return run_ranks(1, body)[0]

    saved = state_of(saves)
    again, dtype = state_of(loads, saved), torch.float32 if loads == "mean" else torch.bfloat16
    for read in (lambda state: state["parameters"][0], lambda state: state["optimizer"][0]["exp_avg"]):
        torch.testing.assert_close(read(again), read(saved).to(dtype), rtol=0, atol=0)
