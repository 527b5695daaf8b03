"""Keeps the state that a joining rank has copied from its donor while that rank runs ``on_train_epoch_start``.

That state has the hook's changes already, such as a lower learning rate or a layer that was reset.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torchmetrics import Metric

from lightning_gossip.checkpointing.random_state import restore_rng_state, rng_state
from lightning_gossip.replica.sharding import local
from lightning_gossip.replica.tensors import digests, elements, elements_of
from lightning_gossip.trainer.internals import epoch_hooks
from lightning_gossip.trainer.internals.names import pl


@contextmanager
def keeping_loaded_state(trainer: pl.Trainer) -> Iterator[None]:
    """Restore everything that a checkpoint contains after the block."""
    module = trainer.lightning_module
    schedulers = _schedulers_of(trainer)
    owners = [*epoch_hooks.callbacks(trainer), *schedulers, vars(trainer).get("datamodule")]
    with ExitStack() as keeping:
        keeping.callback(restore_rng_state, rng_state())
        keeping.callback(_pass_on, list(trainer.optimizers), lambda: trainer.optimizers)
        keeping.callback(_pass_on, schedulers, partial(_schedulers_of, trainer))
        keeping.enter_context(_keeping_values(module.state_dict))
        for layer in module.modules():
            if type(layer).set_extra_state is not nn.Module.set_extra_state:
                keeping.callback(layer.set_extra_state, deepcopy(layer.get_extra_state()))
            if isinstance(layer, Metric):  # its `state_dict` has copies
                state = {name: value for name, value in layer.state_dict().items() if name in layer.metric_state}
                keeping.callback(layer.load_state_dict, state, strict=False)
        for optimizer in trainer.optimizers:
            _keep_optimizer(optimizer, keeping)
        for owner in owners:
            if owner is not None and (state := owner.state_dict()):
                keeping.callback(owner.load_state_dict, deepcopy(state))
        yield


def _schedulers_of(trainer: pl.Trainer) -> list[Any]:
    return [config.scheduler for config in trainer.lr_scheduler_configs]


def _pass_on(loaded: Sequence[Any], current: Callable[[], Sequence[Any]]) -> None:
    """Give the states of optimizers or schedulers to their replacements, from which the checkpoint was saved."""
    for old, new in zip(loaded, current(), strict=False):
        if new is not old:
            new.load_state_dict(old.state_dict())


def _keep_optimizer(optimizer: Optimizer, keeping: ExitStack) -> None:
    for group in optimizer.param_groups:
        keeping.callback(group.update, {name: deepcopy(value) for name, value in group.items() if name != "params"})
    states = {key: dict(state) for key, state in optimizer.state.items() if isinstance(state, dict)}
    tensors = {f"{index}/{name}": value for index, state in enumerate(states.values()) for name, value in state.items()}
    keeping.enter_context(_keeping_values(lambda: tensors))
    keeping.callback(lambda: optimizer.state.update(states))


@contextmanager
def _keeping_values(current: Callable[[], Mapping[str, Any]]) -> Iterator[None]:
    """Restore the tensors among the ``current`` values after the block, from copies in host memory."""

    def tensors() -> dict[str, Tensor]:
        found = {name: local(value) for name, value in current().items() if isinstance(value, Tensor)}
        return {name: tensor for name, tensor in found.items() if elements(tensor) is not None}

    before = tensors()
    hashes = digests(before)
    copies = {name: data.to("cpu", copy=True) for name, data in elements_of(before, before).items()}
    yield
    after = tensors()
    changed = [name for name, found in digests(after).items() if name in hashes and found != hashes[name]]
    for name, data in elements_of(after, changed).items():
        if data.shape == copies[name].shape:
            data.copy_(copies[name])
