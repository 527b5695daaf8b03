"""A worker pings each shard independently of the others."""

import threading
from collections import Counter

import torch
from helpers.threaded_ranks import run_ranks
from helpers.threaded_shards import Shards
from helpers.waiting import LIMIT, SOON, until

from lightning_gossip.parameter_server.protocol import Message
from lightning_gossip.parameter_server.server.session import Session
from lightning_gossip.parameter_server.shard_links import ShardLinks


def test_a_silent_shard_does_not_stop_the_pings_to_the_others(monkeypatch):
    pings, has_started, answers = Counter(), threading.Event(), threading.Event()
    act, stay_alive = Session._act, ShardLinks._stay_alive

    def counting(session, shard, header, value):
        if header.kind == Message.PING and has_started.is_set():
            name = "silent" if shard is shards.shard(0) else "healthy"
            pings[name] += 1
            if name == "silent":
                answers.wait(LIMIT)
        return act(session, shard, header, value)

    def work(rank):
        client = shards.client(rank)
        client.start({"weight": torch.nn.Parameter(torch.zeros(64))})
        has_started.set()
        try:
            until(lambda: pings["silent"], SOON)
            before = pings["healthy"]
            until(lambda: pings["healthy"] > before + 3, SOON)
        finally:
            answers.set()
            client.close()

    monkeypatch.setattr(Session, "_act", counting)
    monkeypatch.setattr(ShardLinks, "_stay_alive", lambda links, interval: stay_alive(links, 0.01))
    with Shards(2) as shards:
        run_ranks(1, work)
