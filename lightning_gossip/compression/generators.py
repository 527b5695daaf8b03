"""Random numbers for codecs. They depend only on what is encoded, so checkpoints need no state for them.

An exchange names the payload with :func:`encoding`. The chunks of a payload are encoded in a fixed order, in one
thread, so their count is their position.
"""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count

import torch

Key = tuple[int, ...]

_payload: ContextVar[tuple[Key, Iterator[int]] | None] = ContextVar("payload", default=None)


def key_of(rank: int, step: int) -> Key:
    """Return the key of a rank's payload. Call it in the training thread, because a script may reseed in any step."""
    return torch.initial_seed(), rank, step


@contextmanager
def encoding(key: Key) -> Iterator[None]:
    """Derive this thread's generators from ``key`` within the context."""
    token = _payload.set((key, count()))
    try:
        yield
    finally:
        _payload.reset(token)


def next_generator(device: torch.device) -> torch.Generator:
    """Return the generator for the next chunk. Outside :func:`encoding`, the operating system seeds it."""
    generator = torch.Generator(device)
    if (payload := _payload.get()) is None:
        generator.seed()
        return generator
    key, positions = payload
    digest = hashlib.blake2b(repr([*map(int, key), next(positions)]).encode(), digest_size=7).digest()
    return generator.manual_seed(int.from_bytes(digest, "big"))
