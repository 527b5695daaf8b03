"""Runs ``on_train_epoch_start`` on a rank that joins during an epoch, which Lightning treats as a resume and skips.

The hooks may set attributes that no checkpoint contains, such as a temperature. They may also change state that the
rank has just copied from its donor, such as a learning rate. That state has the change already, so it is restored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from typing import Any

import torch

from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.replica.updates import moving
from lightning_gossip.trainer.internals import hooks, methods, ranks
from lightning_gossip.trainer.internals.names import is_overridden, pl

_HOOK = "on_train_epoch_start"


def install(trainer: pl.Trainer, membership: ElasticMembership, closing: ExitStack) -> None:
    """Record what the hooks broadcast in each epoch, and run them with these values if this rank joins."""

    def start_epoch(start: Callable[[], None]) -> None:
        if membership.joining and trainer.fit_loop.restarted_mid_epoch:
            start()
            with membership.starting_epoch(), _keeping_copied_state(trainer):
                ranks.start_joined_epoch(trainer)
        else:
            with membership.starting_epoch():
                start()

    methods.wrap_epoch_start(trainer, closing, start_epoch)


@contextmanager
def _keeping_copied_state(trainer: pl.Trainer) -> Iterator[None]:
    module = trainer.lightning_module
    callbacks = [each for each in hooks.callbacks_with(trainer, _HOOK) if each is not trainer.progress_bar_callback]
    if not callbacks and not is_overridden(_HOOK, module):
        yield
        return
    owners: list[Any] = [*callbacks, *(config.scheduler for config in trainer.lr_scheduler_configs)]
    states = [deepcopy(owner.state_dict()) for owner in owners]
    groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
    settings = [deepcopy({name: value for name, value in group.items() if name != "params"}) for group in groups]
    copies = {name: tensor.to("cpu", copy=True) for name, tensor in _saved_tensors(module).items()}
    yield
    for owner, state in zip(owners, states, strict=True):
        if state:
            owner.load_state_dict(state)
    for group, values in zip(groups, settings, strict=True):
        group.update(values)
    with moving():
        for name, tensor in _saved_tensors(module).items():
            if name in copies and tensor.shape == copies[name].shape and not torch.equal(tensor.cpu(), copies[name]):
                tensor.copy_(copies[name])


def _saved_tensors(module: pl.LightningModule) -> dict[str, torch.Tensor]:
    return {name: value for name, value in module.state_dict().items() if type(value) is torch.Tensor}
