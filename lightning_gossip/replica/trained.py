"""Selection of parameters: those to exchange, and those that no optimizer owns."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from lightning_gossip.replica.sharding import whole
from lightning_gossip.replica.tensors import Listing, is_unchanged
from lightning_gossip.replica.updates import parameter_ids


@dataclass(eq=False)
class Trained:
    """Remembers which parameters have been trained in this run, and which of them optimizers own.

    A parameter counts as trained if it requires a gradient when the first step begins, or at a later update by an
    optimizer. The discriminator of a GAN is therefore exchanged even if it is frozen at the beginning or end of each
    step. A backbone that always stays frozen is not exchanged.

    Args:
        on_first_update: called with the parameters that are about to be trained for the first time.
        optimizers: returns the optimizers of the module, as far as they are known. Others are noticed when they make an
            update.

    Attributes:
        names: names of the trained parameters; the same on all ranks.
        owned: names of those that optimizers own, as far as they are known.
        is_watching: whether :meth:`before_update` must be called. It needs a current :meth:`among`.
    """

    on_first_update: Callable[[Mapping[str, Tensor]], None] = lambda new: None
    optimizers: Callable[[], Iterable[Optimizer]] = tuple

    def __post_init__(self) -> None:
        self.names: set[str] = set()
        self.owned: set[str] = set()
        self._parameters: Mapping[str, Tensor] = {}
        self._others: dict[str, Tensor] = {}
        self._listed: Mapping[str, Tensor] | None = None  # the last argument of `among`, while its result holds
        self._exchanged = Listing()
        self._noted: WeakKeyDictionary[Optimizer, list[int]] = WeakKeyDictionary()  # since `_parameters` were set
        self.is_watching = False

    def among(self, parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the parameters to exchange: the trained ones, and those that require a gradient now.

        Args:
            parameters: parameters of a replica by name, at the beginning of a step.
        """
        if is_unchanged(parameters, self._listed):
            return self._exchanged
        if not self.names:
            self.names.update(name for name, p in parameters.items() if p.requires_grad)
        self._parameters = dict(parameters)  # a copy: optimizers of other threads read it, too
        self._others = {name: parameters[name] for name in parameters.keys() - self.names}
        self._noted = WeakKeyDictionary()
        self.is_watching = not self._knows_all()
        self._exchanged = Listing({name: p for name, p in parameters.items() if p.requires_grad or name in self.names})
        self._listed = parameters
        return self._exchanged

    def without_optimizer(self, exchanged: Iterable[str]) -> frozenset[str]:
        """Return the names of the parameters that the script sets itself, such as those of a copy of a network.

        Args:
            exchanged: names of parameters.
        """
        for optimizer in self.optimizers():
            self._note(optimizer)
        return frozenset(exchanged) - self.owned if self.owned else frozenset()

    def state_dict(self) -> dict[str, list[str]]:
        """Return the names, as entries for the state of an exchange."""
        return {"trained": sorted(self.names), "owned": sorted(self.owned)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue with the parameters that were trained in another process."""
        self.names = set(state["trained"])
        self.owned = set(state["owned"])
        self._listed = None
        self._noted = WeakKeyDictionary()

    def before_update(self, optimizer: Optimizer) -> None:
        """Note the parameters that require a gradient at an update, and those that its optimizer owns."""
        self._note(optimizer)
        if any(map(attrgetter("requires_grad"), self._others.values())):
            new = {name: p for name, p in self._others.items() if p.requires_grad}
            self._listed = None
            self._others = {name: p for name, p in self._others.items() if name not in new}
            self.names.update(new)
            self.on_first_update(new)
        self.is_watching = not self._knows_all()

    def _knows_all(self) -> bool:
        """Whether no update can add to the names."""
        return not self._others and self.owned >= self._parameters.keys()

    def _note(self, optimizer: Optimizer) -> None:
        """Note the parameters of an optimizer. If it has other tensors too, such as wider copies, it may own any."""
        ids = parameter_ids(optimizer)
        if self._noted.get(optimizer) == ids:
            return
        self._noted[optimizer] = ids
        tensors = set(ids)
        found = {name for name, p in self._parameters.items() if id(whole(p)) in tensors}
        has_others = len(found) < len(tensors)
        if found and has_others:
            self.owned.update(self._parameters)
        else:
            self.owned.update(found)
