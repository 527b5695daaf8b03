"""Count the bytes that a rank gives to torch's collectives. Rounds and gossip use links, so they do not count."""

import threading
from functools import partial

import torch.distributed as dist


class _Count(threading.local):
    sent = 0


here = _Count()


def count_collectives(monkeypatch):
    def counted(call, position, *args, **kwargs):
        here.sent += args[position].nbytes
        return call(*args, **kwargs)

    for name, position in (("all_reduce", 0), ("broadcast", 0), ("all_gather", 1), ("all_to_all_single", 1)):
        monkeypatch.setattr(dist, name, partial(counted, getattr(dist, name), position))
