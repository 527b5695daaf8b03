"""Codecs that draw random numbers, in plain loops whose ranks are threads."""

import copy
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from helpers.extensions import Halves, RandomK
from helpers.waiting import LIMIT, TIMEOUT
from torch import nn
from torch.distributed import HashStore

from lightning_gossip import DiLoCo, Gossip, LocalSGD, LocalSGDStrategy
from lightning_gossip.replica.snapshots import chunks

SIZE = 1024


class Dithered(Halves):
    needs_generator, needs_anchor = True, False

    def __init__(self):
        self._seeds = []

    def encode(self, values, generator):
        self._seeds.append(generator.initial_seed())
        return super().encode(values + 0.01 * torch.randn(values.shape, generator=generator))


def train(kind, codec, steps, saved=None, **options):
    """Let rank r add r to all weights in each step; return each rank's weights and state."""
    store = HashStore()

    def run(rank):
        model = nn.ParameterDict({"weight": torch.zeros(SIZE)})
        place = {"store": store, "rank": rank, "world_size": 2, "min_replicas": 1, "timeout": TIMEOUT}
        with kind(model, wire_dtype=codec, period=2, **place, **options) as replicas:
            if saved:
                model.weight.data.copy_(saved[rank][0])
                replicas.load_state_dict(saved[rank][1])
            for _ in range(steps):
                with replicas.step(), torch.no_grad():
                    model.weight += rank
            return copy.deepcopy((model.weight.data, replicas.state_dict()))

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(run, range(2), timeout=LIMIT))


def test_the_documented_random_k_reaches_every_coordinate():
    [(idle, _), _] = train(LocalSGD, RandomK(128), 40)
    assert idle.min() > 0


@pytest.mark.parametrize(
    ("kind", "codec", "options"),
    [
        (LocalSGD, RandomK(16), {}),
        (DiLoCo, Dithered(), {"delay": 1}),
        (Gossip, Dithered(), {}),
        (Gossip, Dithered(), {"outer_momentum": 0.5}),
    ],
)
def test_a_run_repeats_and_resumes_exactly_and_follows_the_seed(kind, codec, options):
    whole = train(kind, codec, 8, **options)[0][0]
    assert torch.equal(train(kind, codec, 4, train(kind, codec, 4, **options), **options)[0][0], whole)
    torch.manual_seed(1)
    assert not torch.equal(train(kind, codec, 8, **options)[0][0], whole)


@pytest.mark.parametrize("kind", [LocalSGD, Gossip])
def test_each_rank_round_and_chunk_has_its_own_seed(kind, monkeypatch):
    monkeypatch.setattr(chunks, "CPU_CHUNK", SIZE // 4)
    LocalSGDStrategy(wire_dtype=(checked := Dithered()))
    train(kind, codec := Dithered(), 6)
    seeds = [seed for seed in codec._seeds if seed not in checked._seeds]
    assert len(set(seeds)) == len(seeds) >= 2 * 3 * 4


def test_round_trips_differ_and_leave_the_global_generator_alone():
    before, ones = torch.get_rng_state(), torch.ones(SIZE)
    assert not torch.equal(RandomK(16).round_trip(ones), RandomK(16).round_trip(ones))
    assert torch.equal(torch.get_rng_state(), before)


def test_encode_must_take_the_generator_that_it_asks_for():
    with pytest.raises(ValueError, match=r"`Wrong.needs_generator` is True, so `encode` must take"):
        LocalSGDStrategy(wire_dtype=type("Wrong", (Halves,), {"needs_generator": True})())
