"""Detection of an optimizer or a module that overwrites exchanges, from copies of the parameters that cannot be found.

Code that runs between an exchange and the next update is found by values that return exactly. For an optimizer,
a few elements are compared before an exchange, after it, and after the next update. If they are back where they were,
that is no proof yet: the gradients of this rank's own data may have moved them back. So one element is shifted during
the following update, once its gradient is computed. An optimizer that adds its update keeps the offset.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import host_copy
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.tensors import sample, sample_stride

_PARAMETERS = 8
"""Number of parameters from which elements are compared."""

_COMPARISONS, _OFFSETS = 1000, 2
"""An optimizer is trusted once it has passed this number of either."""

_EARLY, _LATER = 30, 13
"""The first exchanges are all compared, and then one in this many: it waits for the device. A prime, so that it also
meets an optimizer that writes its copy back only every few steps."""

_RETURNS, _EXCHANGES = 3, 50
"""Number of exchanges in a row that must be undone for an error, and number of exchanges after which checks end."""


class ReturnCheck:
    """Checks that parameters do not return to their values from before an exchange, until the next update begins.

    A parameter is trusted once it has kept an exchange. Some are never moved, such as unused ones. So the time until
    the next check doubles while checks find no move. One such check is usual: replicas are equal at their first
    exchange.

    Args:
        parameters: returns the parameters that optimizers train, by name.

    Attributes:
        is_over: whether nothing is left to check.
        is_due: whether :meth:`before_update` must be called.
    """

    def __init__(self, parameters: Callable[[], Mapping[str, Tensor]]) -> None:
        self.is_over = False
        self._parameters = parameters
        self._trusted: set[str] = set()
        self._returns: Counter[str] = Counter()
        self._exchanges = self._next_check = 0
        self._empty_checks = 0  # number of checks in a row that have found no move
        self._before: dict[str, Tensor] = {}
        self._after: dict[str, Tensor] = {}
        self._last: dict[str, Tensor] = {}
        self.is_due = False

    def before_exchange(self) -> None:
        """Note elements of the parameters, as the last update left them."""
        if not self.is_due:
            self._exchanges += 1
            if self._exchanges >= self._next_check:
                self._before = self._samples()
                self.is_due = True

    def after_exchange(self) -> None:
        """Note the same elements again."""
        if self.is_due:
            self._after = self._samples()

    def before_update(self) -> None:
        """Compare the elements a third time; raise ``RuntimeError`` if they keep returning."""
        self.is_due = False
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # reading would break the graph
            self.is_over = True
            return
        self._empty_checks += 1
        samples = self._samples()
        for name, now in samples.items():
            before = self._before.get(name, now)
            after = self._after.get(name, now)
            if before.shape != now.shape:
                continue
            moved = after != before
            if not moved.any():
                continue
            self._empty_checks = 0
            # limits and masks also bring values back, but to few values, or to the same ones each time
            last = self._last.get(name)
            self._last[name] = now
            trains = True if last is None or last.shape != now.shape else now != last
            returned = now[moved & (now == before) & trains]
            if 2 * len(returned) <= moved.sum() or len(returned.unique()) <= 3:
                self._trusted.add(name)
                continue
            self._returns[name] += 1
            if self._returns[name] == _RETURNS:
                raise RuntimeError(
                    f"Parameter '{name}' is overwritten with its old values after each exchange, so each rank trains it"
                    " alone. Keep its real values in the parameter, and compute derived ones in `forward`."
                )
        # stored, because it counts from this exchange, whose number `_empty_checks` does not tell
        self._next_check = self._exchanges + 2**self._empty_checks // 2
        self.is_over = self._trusted >= samples.keys() or (self._empty_checks > 0 and self._exchanges >= _EXCHANGES)

    def _samples(self) -> dict[str, Tensor]:
        parameters = {n: p for n, p in self._parameters().items() if n not in self._trusted and p.is_floating_point()}
        with overlapped():
            return {name: host_copy(sample(p), torch.float64) for name, p in parameters.items()}


class OverwriteCheck:
    """Checks the updates of the optimizer with this class name."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._exchanges = self._comparisons = self._offsets = 0
        self._parameters: Sequence[Tensor] = ()  # empty unless an exchange came after the last update
        self._before: list[Tensor] = []
        self._after: list[Tensor] = []
        self._has_updated = False
        self._suspect: tuple[Tensor, float] | None = None  # a view of one element, and the size of its offset
        self._displaced: tuple[float, float] | None = None  # from which value, and by how much

    def before_exchange(self, parameters: Sequence[Tensor]) -> None:
        """Note elements of the ``parameters`` that the optimizer trains, as its last update left them."""
        self._exchanges += 1
        is_due = self._exchanges <= _EARLY or self._exchanges % _LATER == 0
        if is_due and not self._parameters and self._comparisons < _COMPARISONS and self._offsets < _OFFSETS:
            real = [p for p in parameters if p.is_floating_point()]
            self._parameters = real[:: 1 + len(real) // _PARAMETERS]
            self._before = self._samples()

    def after_exchange(self) -> None:
        """Note the same elements again."""
        self._after = self._samples()

    @property
    def has_displaced(self) -> bool:
        """Whether an element is displaced in the current step."""
        return self._displaced is not None

    def before_update(self, may_displace: bool) -> None:
        """Displace one element, if the last update has undone an exchange.

        Args:
            may_displace: False if another check has done so in this step. Two shifts of one element hide each other.
        """
        if self._suspect is not None and may_displace and not self._has_updated:
            element, size = self._suspect
            value = float(element)
            # towards zero, where limits of weights are least likely to remove it
            self._displaced = value, float(element.sub_(math.copysign(size, value))) - value
        self._has_updated = True

    def after_update(self) -> None:
        """End a step; raise ``RuntimeError`` if the optimizer has overwritten the displaced element."""
        if not self._has_updated:
            return
        if self._suspect is not None and self._displaced is not None:
            (element, _), (value, shift) = self._suspect, self._displaced
            if abs(float(element) - value) < abs(float(element) - value - shift):
                raise RuntimeError(
                    f"The optimizer {self._name} overwrites exchanges with its own copy of the parameters, so each rank"
                    " trains alone. Keep such copies in `optimizer.state[parameter]`, or use mixed precision."
                )
            element.sub_(shift)
            self._suspect = self._displaced = None
            self._offsets += 1
        elif self._suspect is None and self._parameters:
            self._compare()
        self._has_updated, self._parameters = False, ()

    def _compare(self) -> None:
        self._comparisons += 1
        before, after, now = (torch.cat(samples) for samples in (self._before, self._after, self._samples()))
        if 2 * torch.dist(now, before) < torch.dist(now, after):
            moves = [(one - other).abs() for one, other in zip(self._before, self._after, strict=True)]
            p, move = max(zip(self._parameters, moves, strict=True), key=lambda pair: float(pair[1].max()))
            place = np.unravel_index(int(move.argmax()) * sample_stride(p), p.shape)
            self._suspect = p.data[tuple(map(int, place))], 8 * float(move.max())

    def _samples(self) -> list[Tensor]:
        return [sample(p).to(self._parameters[0].device, torch.float64) for p in self._parameters]
