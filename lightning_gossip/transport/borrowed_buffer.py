"""Host memory that its owner lends to others while it is idle."""

from collections.abc import Callable
from weakref import ref

import torch
from torch import Tensor


class BorrowedBuffer:
    """One loan at a time. It lasts until the last tensor in it is released; until then the owner must not use it."""

    def __init__(self) -> None:
        self._array: Callable[[], object] = lambda: None

    @property
    def lasts(self) -> bool:
        """Whether a tensor of the last loan still exists."""
        return self._array() is not None

    def lend(self, memory: Tensor, nbytes: int) -> Tensor | None:
        """Return the first ``nbytes`` of ``memory`` (1-D, uint8); None if it is too small, or a loan still lasts."""
        if self.lasts or not 0 < nbytes <= len(memory):
            return None
        array = memory[:nbytes].numpy()
        self._array = ref(array)
        return torch.from_numpy(array)
