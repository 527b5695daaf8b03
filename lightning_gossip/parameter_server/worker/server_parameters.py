"""Selection of the parameters that the server holds, and the errors for parameters that it lacks."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.replica.tensors import is_unchanged
from lightning_gossip.replica.trained import Trained

log = logging.getLogger(__name__)


class ServerParameters:
    """The parameters that the server holds in a training: those that require a gradient at its start.

    Only the updates of optimizers may be summed. Of other changes the server always adds the mean over the workers:
    each worker makes the whole step of a line search or of a moving average, so their sum would overshoot.

    Args:
        parameters: parameters of a replica, by name.
        optimizers: returns the optimizers of the replica.
        loaded: state with the entries of :meth:`state_dict`, or None. With one, the server holds the saved names.
        averaged: :attr:`averaged` of an earlier training on the same shards, or None.

    Attributes:
        averaged: names of the parameters in no optimizer. They come last in each segment.
        trained: notices parameters that are unfrozen.
        layout: layout of all parameters on the server.

    Raises:
        ValueError: if the state belongs to other parameters, or no parameter requires a gradient.
    """

    def __init__(
        self,
        parameters: Mapping[str, Tensor],
        optimizers: Callable[[], Sequence[Optimizer]],
        loaded: Mapping[str, Any] | None,
        averaged: Collection[str] | None,
    ) -> None:
        self._optimizers = optimizers
        trainable = {name for name, p in parameters.items() if p.requires_grad}
        names = trainable & self._owned(parameters)
        if loaded is not None:
            names = set(loaded["names"])
            averaged = loaded["averaged"]
        self.averaged = frozenset(trainable - names if averaged is None else averaged)
        order = sorted(parameters, key=self.averaged.__contains__)
        self.layout = FlatLayout({name: parameters[name] for name in order if name in names or name in self.averaged})
        if loaded is not None and loaded["layout"] != self.layout.fingerprint:
            raise ValueError("the worker's state belongs to other parameters: names, shapes or dtypes differ")
        if not self.layout.shapes:
            raise ValueError("`parameters` must have at least one that requires a gradient")
        self.trained = Trained(optimizers=optimizers)
        self.trained.load_state_dict({"trained": self.layout.shapes, "owned": ()})
        self._has_warned = False
        self._checked: Mapping[str, Tensor] | None = None  # trained parameters, all of which are on the server

    def state_dict(self) -> dict[str, Any]:
        """Return the names, and a fingerprint of names, shapes and dtypes."""
        return {"layout": self.layout.fingerprint, "names": list(self.layout.shapes), "averaged": sorted(self.averaged)}

    def check(self, parameters: Mapping[str, Tensor]) -> None:
        """Check that the trained ones among ``parameters`` are on the server.

        One in none of the known optimizers only gets a warning, and none if nothing trains it, as in a weight average.

        Raises:
            RuntimeError: if the server lacks a trained parameter, or the replica lacks one of the server's.
        """
        trained = self.trained.among(parameters)
        if is_unchanged(trained, self._checked):
            return
        known = self.layout.shapes
        new = [name for name in trained if name not in known]
        if gone := [name for name in known if name not in parameters]:
            raise RuntimeError(
                f"parameter '{gone[0]}' was renamed during training, probably to '{new[0]}', which is not on the"
                " server. Prune or parametrize it before the training starts, or use gossip."
                if new
                else f"parameter '{gone[0]}' was removed during training. Freeze it before `fit`, or use gossip."
            )
        self._checked = None if new else trained  # an optimizer may get the new ones later
        if new:
            owned = list(filter(self._owned(parameters).__contains__, new))
            if owned:
                raise RuntimeError(
                    f"parameter '{owned[0]}' is trained now, but was not when the training started, and is not on the"
                    " server. Train it from the start or in a separate `fit`, or use gossip."
                )
        used = [name for name in new if name in self.trained.owned or parameters[name].grad is not None]
        if used and not self._has_warned:
            self._has_warned = True
            log.warning(
                "parameter '%s' gets gradients, but is not on the server: each worker keeps its own. To exchange it,"
                " create or unfreeze it before `fit`.",
                used[0],
            )

    def _owned(self, parameters: Mapping[str, Tensor]) -> set[str]:
        """Return the names of the optimizers' parameters; all names without optimizers, or if they train copies."""
        tensors = {id(p) for each in self._optimizers() for group in each.param_groups for p in group["params"]}
        return {name for name, p in parameters.items() if id(p) in tensors} or set(parameters)
