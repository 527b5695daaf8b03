"""Finds the parameters that a script has *edited* between two steps, for example by loading or resetting them.

An outer momentum or a server would take such a change for training, and repeat it. Comparing whole tensors would cost
a copy of the model in each step, and version counters miss writes to ``.data``. So a sample of each parameter is taken
before and after each step. It stays on the device, for which only :meth:`Edits.find` waits.

A change is an edit if it is larger than a few of the last steps. Smaller ones belong to training: a clamp or a mask
takes back a part of each step, and without that part the momentum would drive the weights beyond their bounds. So
does a change that follows every step, such as noise or the update of a teacher, from its third time on.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from itertools import compress
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_gossip.replica.sharding import whole
from lightning_gossip.replica.snapshots.chunks import host_copy
from lightning_gossip.replica.snapshots.host_copies import overlapped, to_host
from lightning_gossip.replica.tensors import elements, wide
from lightning_gossip.replica.updates import UpdateHook

_ELEMENTS = 128
"""Size of the sample of each parameter."""


class Edits:
    """The edits of one replica.

    Args:
        parameters: returns the replica's parameters by name.

    Attributes:
        names: the edited parameters. The exchange removes those that it has handled.
        has_updated: whether an optimizer has updated the replica since the last step or :meth:`find`. A script may call
            it in a hook after the step, and nothing between those two steps is an edit.
    """

    _watched: dict[str, Tensor]
    _left: Tensor | None  # the sample after the last step, until it is compared
    _begun: Tensor | None  # the sample before the current step
    # one entry for each parameter:
    _limit: Tensor  # the norm of the largest change that is no edit
    _found: Tensor
    _was_changed: Tensor
    _change: Tensor
    _last_change: Tensor

    def __init__(self, parameters: Callable[[], Mapping[str, Tensor]]) -> None:
        self.names: set[str] = set()
        self.has_updated = False
        self._parameters = parameters
        self._hook = UpdateHook(self._before_update)
        self._is_listed = False  # listing the parameters of a large model takes milliseconds, so few steps do it
        self._watch({})

    def begin_step(self) -> None:
        """Note the weights that the script has left."""
        if not self._is_listed:
            self._list()
        self._begun = self._sample()
        if self.has_updated:
            self._left = None

    def end_step(self) -> None:
        """Note the weights that the optimizer and the exchange have left."""
        now = self._sample()
        self._compare(now)
        if self._begun is not None:
            recurring = torch.minimum(self._change, self._last_change)
            self._limit = (self._limit / 2 + 2 * (_norms(now - self._begun) + recurring)).nan_to_num(0, 0)
        self._last_change, self._change = self._change, torch.zeros_like(self._change)
        self._left = now
        self._begun = None
        self.has_updated = False

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Count the changes of an exchange in this context as a part of the last step."""
        if self._left is None or self._begun is not None:
            yield
            return
        before = self._sample()
        yield
        move = self._sample() - before
        self._left = self._left + move
        self._limit = self._limit + 2 * _norms(move)

    def find(self, names: Collection[str]) -> set[str]:
        """Add those of these parameters that were edited to :attr:`names`, and return them."""
        now = self._sample()
        is_between_steps = self._begun is None
        if not (is_between_steps and self.has_updated):
            self._compare(now)
        self._left = now if is_between_steps else None
        self.has_updated = self._is_listed = False
        found = self._flagged(self._found).intersection(names)
        if found:
            self._found = self._found & self._found.new_tensor([name not in found for name in self._watched])
        self.names |= found
        return self.names.intersection(names)

    def is_changed(self, names: Collection[str]) -> bool:
        """Whether one of these parameters has changed since the last step, perhaps only for a while.

        A change of any size counts, unless the script has changed that parameter between steps before.
        """
        if self._left is None or self._begun is not None or self.has_updated:
            return False
        changed = self._excess(self._sample(), self._left) > self._limit * self._was_changed
        return not self._flagged(changed).isdisjoint(names)

    def state_dict(self, written: Collection[str] = ()) -> dict[str, Any]:
        """Return the state without reading the module, in which the parameters ``written`` count as edited."""
        return {
            "names": sorted({*self.names, *written, *self._flagged(self._found)}),
            "watched": list(self._watched),
            "left": None if self._left is None or self.has_updated else host_copy(self._left),
            "limit": host_copy(self._limit),
            "change": host_copy(self._change),
            "last_change": host_copy(self._last_change),
            "was_changed": self._was_changed.tolist(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`."""
        self.names = set(state["names"])
        parameters = self._parameters()
        if not parameters.keys() >= set(state["watched"]):  # a hook will add or rename them again
            return
        self._watch({name: parameters[name] for name in state["watched"]})
        self._left = None if state["left"] is None else state["left"].to(self._limit)
        self._limit = state["limit"].to(self._limit)
        self._change, self._last_change = state["change"].to(self._limit), state["last_change"].to(self._limit)
        self._was_changed = self._found.new_tensor(state["was_changed"])

    def forget(self) -> None:
        """Release the parameters. Nothing before the next step is an edit."""
        self.names = set()
        self.has_updated = self._is_listed = False
        self._watch({})

    def _flagged(self, flags: Tensor) -> set[str]:
        """Return the names of the watched parameters whose flag is set; one wait for a device."""
        names: set[str] = set()
        with overlapped():
            to_host(flags, lambda on_host: names.update(compress(self._watched, on_host.tolist())))
        return names

    def _list(self) -> None:
        trained = {n: p for n, p in self._parameters().items() if p.requires_grad or n in self._watched}
        trained = {n: p for n, p in trained.items() if p.is_floating_point() and p.itemsize > 1 and p.numel()}
        device = next((p.device for p in trained.values()), None)
        watched = {name: p for name, p in trained.items() if p.device == device and elements(p) is not None}
        if list(watched) != list(self._watched) or device != self._limit.device:
            self.find(self._watched)
            self._watch(watched)
        self._watched = watched
        self._is_listed = True

    def _watch(self, parameters: dict[str, Tensor]) -> None:
        self._watched = parameters
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self._left = self._begun = None
        self._limit = self._sample().new_zeros(len(parameters))
        self._change = self._last_change = self._limit  # the norms of the script's changes after the last two steps
        self._epsilon = self._limit.new_tensor([torch.finfo(p.dtype).eps for p in parameters.values()])
        self._found = self._was_changed = self._limit.bool()
        self._hook.switch(on=bool(parameters))

    def _sample(self) -> Tensor:
        """Return a row of elements for each parameter."""
        if not self._watched:
            return torch.zeros(0, _ELEMENTS, device="cpu")
        addresses = list(map(Tensor.data_ptr, self._watched.values()))
        if addresses != self._addresses:
            self._addresses = addresses
            self._views = [view for parameter in self._watched.values() for view in _spread(parameter)]
        values = torch.cat(self._views)
        return values.to(wide(values.dtype)).view(-1, _ELEMENTS)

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

    def _before_update(self, optimizer: Optimizer) -> None:
        if not self.has_updated:
            own = {id(p) for group in optimizer.param_groups for p in group["params"]}
            self.has_updated = any(id(whole(p)) in own for p in self._watched.values())


def _spread(parameter: Tensor) -> list[Tensor]:
    """Return views of evenly spread elements, and zeros for those that a small parameter lacks."""
    data = elements(parameter)
    size = 0 if data is None else min(data.numel(), _ELEMENTS)
    missing = [parameter.new_zeros(_ELEMENTS - size)] if size < _ELEMENTS else []
    if data is None:
        return missing
    stride = (max(1, data.numel() // _ELEMENTS) - 1) | 1  # odd, so that they rarely lie in one column
    return [data.as_strided((size,), (stride,)), *missing]


def _norms(sample: Tensor) -> Tensor:
    return torch.linalg.vector_norm(sample, dim=1)
