"""A strategy is pickled and copied as its arguments and plain state, from which its constructor builds the rest."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from multiprocessing.context import get_spawning_popen
from typing import Any, override

from lightning_gossip.coordination.changes import Change
from lightning_gossip.formats import NUMBERED, pickles
from lightning_gossip.trainer.checkpoints.files import AtomicCheckpointIO
from lightning_gossip.trainer.checkpoints.saving import Checkpoints
from lightning_gossip.trainer.run_strategy import Outcome, RunStrategy

_OF_CONSTRUCTOR = ("scheme", "options", "checkpoints", "_arguments", "_last", "_launcher", "_start_method")
_OF_A_CALL = ("current_run", "evaluation", "batches", "_requeue", "lost_place", "before_teardown")


class PicklableStrategy(RunStrategy, pickles.FormerMethods):
    """A copy has no running call of the Trainer. The constructor of a user's subclass does not run again for it."""

    checkpoints: Checkpoints

    _arguments: dict[str, Any]  # of this package's constructor, by name
    _lacks_launcher = False  # whether this is a copy, whose launcher is made when it is needed

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return pickles.reduced(self)

    @override
    def __getstate__(self) -> dict[str, Any]:
        left_out = (*_OF_CONSTRUCTOR, *_OF_A_CALL)
        attributes = {name: value for name, value in super().__getstate__().items() if name not in left_out}
        attributes["_model"] = self.lightning_module  # not wrapped in DDP, which cannot be copied
        if type(self._checkpoint_io) is AtomicCheckpointIO:  # the default
            attributes["_checkpoint_io"] = None
        if get_spawning_popen() is not None:  # a rank that is being started needs the launcher that starts it
            attributes["_launcher"] = self._launcher
        outcome = asdict(replace(self._last, consensus=None))
        changes = outcome.pop("changes")
        return {
            "arguments": self._arguments,
            "attributes": attributes,
            "outcome": outcome,
            "changes": changes,
            "saved": dict(self.checkpoints.saved),
            "has_launcher": self._launcher is not None or self._lacks_launcher,
        } | NUMBERED

    @override
    def __setstate__(self, state: Mapping[str, Any]) -> None:
        construct = _own_constructor(type(self))
        state = pickles.strategy_state(state, inspect.signature(construct).parameters)
        construct(self, **state["arguments"])
        super().__setstate__(vars(self) | state["attributes"])
        self._last = Outcome(**state["outcome"], changes=tuple(Change(**change) for change in state["changes"]))
        self.checkpoints.saved = state["saved"]
        self._lacks_launcher = state["has_launcher"]

    @property
    @override
    def launcher(self) -> Any:
        # not while it is unpickled: a notebook may open a checkpoint with a strategy that cannot start there
        if self._launcher is None and self._lacks_launcher:
            self._configure_launcher()
        return self._launcher


def _own_constructor(kind: type) -> Callable[..., None]:
    own = next(
        each for each in kind.__mro__ if each.__module__.startswith(f"{__package__}.") and "__init__" in vars(each)
    )
    constructor: Callable[..., None] = vars(own)["__init__"]
    return constructor
