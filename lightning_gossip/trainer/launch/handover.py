"""What the ranks of a later call of the Trainer learn of a ``fit`` whose processes have ended.

With spawn and fork, each call has its own processes. Lightning returns only the weights and metrics of the first rank
to the launching process, from which the next ranks start.
"""

from typing import Any, override
from weakref import WeakKeyDictionary

from torch import nn

from lightning_gossip.replica.tensors import digests
from lightning_gossip.trainer import held_model
from lightning_gossip.trainer.held_model import HeldModel
from lightning_gossip.trainer.internals import counters, hooks
from lightning_gossip.trainer.internals.names import _MultiProcessingLauncher, pl

_LOGGING_STEP = "lightning_gossip/logging_step"
_MODEL = "lightning_gossip/model"

_returned: WeakKeyDictionary[nn.Module, dict[str, bytes]] = WeakKeyDictionary()
"""Hashes of the parameters of modules that have got the first replica. The script may load other weights later."""


class HandoverLauncher(_MultiProcessingLauncher):
    """Lightning's launcher, which also passes on the step at which a ``fit`` ended, and the model that it left."""

    _logging_step: int | None = None  # at the end of this Trainer's `fit`
    _model: HeldModel | None = None  # in the module of the current launch

    def _prepare_handover(self, trainer: pl.Trainer | None) -> None:
        """Collect what the ranks need to know, before they start."""
        if trainer is not None:
            module = trainer.lightning_module
            if held_model.of(module) == "first replica" and _returned.get(module) != _hashes(module):
                held_model.note(module, None)
            self._model = held_model.of(module)

    @override
    def _wrapping_function(self, process_idx: int, trainer: Any, *args: Any, **kwargs: Any) -> None:
        if trainer is not None:
            held_model.note(trainer.lightning_module, self._model)
            # only in the ranks: the launching process keeps Lightning's counters, which a checkpoint there would store
            if self._logging_step is not None:
                counters.set_logging_step(trainer, self._logging_step)
        super()._wrapping_function(process_idx, trainer, *args, **kwargs)

    @override
    def get_extra_results(self, trainer: pl.Trainer) -> dict[str, Any]:
        extra = super().get_extra_results(trainer)
        if trainer.state.fn == "fit":  # no other call returns weights
            extra[_LOGGING_STEP] = hooks.logging_step(trainer)
            extra[_MODEL] = _returned_model(trainer)
        return extra

    @override
    def update_main_process_results(self, trainer: pl.Trainer, extra: dict[str, Any]) -> None:
        super().update_main_process_results(trainer, extra)
        if _LOGGING_STEP in extra:
            self._logging_step = extra[_LOGGING_STEP]
            held_model.note(trainer.lightning_module, extra[_MODEL])
            if extra[_MODEL] == "first replica":
                _returned[trainer.lightning_module] = _hashes(trainer.lightning_module)


def _hashes(module: nn.Module) -> dict[str, bytes]:
    return digests(dict(module.named_parameters()))


def _returned_model(trainer: pl.Trainer) -> HeldModel | None:
    """Return what the module of the launching process holds once it has this rank's weights."""
    strategy: Any = trainer.strategy
    model = held_model.of(trainer.lightning_module)
    size = strategy.options.replica_size
    has_several_replicas = size != "node" and strategy.num_processes > size
    return "first replica" if model == "replica" and has_several_replicas else model
