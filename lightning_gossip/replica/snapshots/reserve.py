"""Host memory that its owner needs now and then, and that others may borrow in between."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from weakref import ref

import torch
from torch import Tensor

from lightning_gossip.membership.helper_thread import HelperThread

_PIECE = 2**22  # bytes

_TIMEOUT = 300.0
"""Seconds for the write to one piece."""


class Reserve:
    """The first write to new memory takes as long as many copies, so a thread makes it beside the training.

    A loan lasts until the last tensor in it is released; until then the owner must not use the memory.

    Args:
        memory: 1-D, uint8.
    """

    def __init__(self, memory: Tensor) -> None:
        self._memory = memory
        self._loan: Callable[[], object] = lambda: None
        self._claimed = claimed = threading.Event()
        is_large = len(memory) >= _PIECE
        self._touching = HelperThread(partial(_touch, memory, claimed), "reserve", claimed.set) if is_large else None

    def claim(self) -> None:
        """End the first write; called before the memory is used."""
        self._claimed.set()
        if self._touching is not None:
            self._touching.join(_TIMEOUT)
            if self._touching.is_alive():
                raise TimeoutError(
                    f"a write to host memory did not end within {_TIMEOUT:g} s; is this machine swapping?"
                )

    @property
    def is_lent(self) -> bool:
        """Whether a tensor of the last loan still exists."""
        return self._loan() is not None

    def lend(self, nbytes: int) -> Tensor | None:
        """Return ``nbytes`` of the memory (1-D, uint8); None if it is lent or too small."""
        if self.is_lent or not 0 < nbytes <= len(self._memory):
            return None
        self.claim()
        self._loan = ref(loan := self._memory[:nbytes].numpy())
        return torch.from_numpy(loan)


def _touch(memory: Tensor, claimed: threading.Event) -> None:
    for piece in memory.split(_PIECE):
        if claimed.is_set():
            return
        piece.zero_()
