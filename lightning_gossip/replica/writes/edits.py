"""Finds the parameters that a script has *edited* between two steps, for example by loading or resetting them.

An outer momentum or a server would take such a change for training, and repeat it. Comparing whole tensors would cost
a copy of the model in each step, so samples from before and after each step are compared, on the device.

A change is an edit if it is larger than a few of the last steps. Smaller ones belong to training: a clamp or a mask
takes back a part of each step, and without that part the momentum would drive the weights beyond their bounds. So
does a change that follows every step, such as noise or the update of a teacher, from its third time on.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import host_copy
from lightning_gossip.replica.writes.samples import Samples


class EditFinder:
    """Compares the ``samples`` of one set of parameters. The other tensors here have an entry for each parameter."""

    def __init__(self, samples: Samples) -> None:
        self._samples = samples
        self._left: Tensor | None = None  # the sample after the last step, until it is compared
        self._begun: Tensor | None = None  # the sample before the current step
        self._limit = samples.take().new_zeros(
            len(samples.parameters)
        )  # the norm of the largest change that is no edit
        self._change = self._last_change = self._limit  # the norms of the script's changes after the last two steps
        self._epsilon = self._limit.new_tensor([torch.finfo(p.dtype).eps for p in samples.parameters.values()])
        self._found = self._was_changed = self._limit.bool()

    @property
    def device(self) -> torch.device:
        """The device of the samples."""
        return self._limit.device

    def begin_step(self) -> None:
        """Note the weights that the script has left."""
        self._begun = self._samples.take()

    def excuse(self) -> None:
        """Take nothing since the last step for an edit."""
        self._left = None

    def end_step(self, now: Tensor) -> None:
        """Note the sample of the weights that the optimizer and the exchange have left."""
        self._compare(now)
        if self._begun is not None:
            recurring = torch.minimum(self._change, self._last_change)
            self._limit = (self._limit / 2 + 2 * (_norms(now - self._begun) + recurring)).nan_to_num(0, 0)
        self._last_change = self._change
        self._change = torch.zeros_like(self._change)
        self._left = now
        self._begun = None

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Count the changes of an exchange in this context as a part of the last step."""
        if self._left is None or self._begun is not None:
            yield
            return
        before = self._samples.take()
        yield
        move = self._samples.take() - before
        self._left = self._left + move
        self._limit = self._limit + 2 * _norms(move)

    def take(self, names: Collection[str]) -> set[str]:
        """Return those of these parameters that were edited since they were last returned."""
        now = self._samples.take()
        self._compare(now)
        self._left = now if self._begun is None else None
        found = self.pending().intersection(names)
        if found:
            self._found = self._found & self._found.new_tensor([name not in found for name in self._samples.parameters])
        return found

    def pending(self) -> set[str]:
        """Return the edited parameters that :meth:`take` has not returned, without reading the module."""
        return self._samples.names_of(self._found)

    def ever_changed(self) -> set[str]:
        """Return the parameters whose samples the script has ever changed between two steps."""
        return self._samples.names_of(self._was_changed)

    def changed_now(self) -> set[str]:
        """Return the parameters that have changed since the last step, perhaps only for a while.

        A change of any size counts, unless the script has changed that parameter between steps before.
        """
        if self._left is None or self._begun is not None:
            return set()
        return self._samples.names_of(self._excess(self._samples.take(), self._left) > self._limit * self._was_changed)

    def state_dict(self) -> dict[str, Any]:
        """Return the state without reading the module."""
        return {
            "left": None if self._left is None else host_copy(self._left),
            "limit": host_copy(self._limit),
            "change": host_copy(self._change),
            "last_change": host_copy(self._last_change),
            "was_changed": self._was_changed.tolist(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`."""
        self._left = None if state["left"] is None else state["left"].to(self._limit)
        self._limit = state["limit"].to(self._limit)
        self._change = state["change"].to(self._limit)
        self._last_change = state["last_change"].to(self._limit)
        self._was_changed = self._found.new_tensor(state["was_changed"])

    def _compare(self, now: Tensor) -> None:
        if self._left is None:
            return
        change = self._excess(now if self._begun is None else self._begun, self._left)
        # the step may have swapped the weights back, as Hugging Face's does with a schedule-free optimizer's
        lasting = torch.minimum(change, self._excess(now, self._left))
        self._found = self._found | (lasting > self._limit)
        self._change = torch.maximum(self._change, lasting)
        self._was_changed = self._was_changed | (change > 0)
        self._left = None

    def _excess(self, sample: Tensor, earlier: Tensor) -> Tensor:
        """Return by how much more than a rounding error each parameter has changed."""
        return _norms(sample - earlier) - 2 * self._epsilon * _norms(earlier)


def _norms(sample: Tensor) -> Tensor:
    return torch.linalg.vector_norm(sample, dim=1)
