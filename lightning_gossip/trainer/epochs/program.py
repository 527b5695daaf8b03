"""Whether a program is of a known kind: one that trains the same if a rank passes steps, or stays on some.

Programs count steps in more ways than can be followed. So this module only looks for reasons to doubt, in the program's
hooks and in the bytecode that ``training_step`` can reach by names. A needless doubt costs speed, and never a result.
It does not see into installed libraries, other than the one that defines the LightningModule.
"""

from __future__ import annotations

import dis
import inspect
import os
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from torch import nn
from torch.utils import data

from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import original

_STEP_HOOKS = """
    on_before_batch_transfer transfer_batch_to_device on_after_batch_transfer on_train_batch_start on_before_zero_grad
    optimizer_zero_grad on_before_backward backward on_after_backward on_before_optimizer_step
    configure_gradient_clipping optimizer_step lr_scheduler_step on_train_batch_end
""".split()

_CALLBACKS = "ModelCheckpoint Timer LearningRateMonitor DeviceStatsMonitor TQDMProgressBar RichProgressBar".split()
_KNOWN = (pl.LightningModule, pl.Callback, *(getattr(pl.callbacks, name) for name in _CALLBACKS))
"""The classes whose hooks in each step do nothing, or follow the steps of the training."""

_SAMPLERS = "Batch Sequential Random SubsetRandom WeightedRandom Distributed".split()

_COUNTERS = re.compile(
    "global_step|(total_)?batch_idx|num_training_batches|is_last_batch|fit_loop|lr_schedulers|last_epoch|locals"
    r"|strategy|should_stop|save_checkpoint|all_gather\w*|all_reduce|broadcast|barrier"
)
"""Names by which code learns its step, or does what all ranks must do in the same step."""


def doubt_in_steps(trainer: pl.Trainer) -> str:
    """Return the first reason why every rank must take every step of this program; empty if there is none."""
    return next(_doubts(trainer), "")


def doubt_in_loader(loader: Any, sampler: Any) -> str:
    """Return why a loader with this sampler of the program is not of a known kind; empty if it is."""
    if type(loader).__iter__ is not data.DataLoader.__iter__:
        return f"`{type(loader).__name__}` has its own `__iter__`"
    known = (type(None), *(getattr(data, f"{name}Sampler") for name in _SAMPLERS))
    samplers = (loader.batch_sampler, sampler, getattr(sampler, "sampler", None))
    return next((f"`{type(s).__name__}` is not one of torch's samplers" for s in samplers if type(s) not in known), "")


def monitored_in_steps(trainer: pl.Trainer) -> set[str] | None:
    """Return the names of the logged values that the program reads after each step; None if it may read any."""
    hooks = list(_unknown_hooks(trainer))
    functions = [trainer.lightning_module.training_step, *(original(owner, hook) for owner, hook in hooks)]
    if any({"callback_metrics", "logged_metrics"} & set(code.co_names) for code in _reached(trainer, functions)):
        return None
    monitors = [*(owner for owner, _ in hooks), *_plateaus_by_step(trainer)]
    return {name.removesuffix("_step") for each in monitors if isinstance(name := getattr(each, "monitor", None), str)}


def _doubts(trainer: pl.Trainer) -> Iterator[str]:
    module = trainer.lightning_module
    if not module.automatic_optimization:
        yield "the optimization is manual"
    if any(isinstance(callback, pl.callbacks.LearningRateFinder) for callback in vars(trainer)["callbacks"]):
        yield "`LearningRateFinder` counts steps"
    for owner, hook in _unknown_hooks(trainer):
        yield f"`{type(owner).__name__}` has `{hook}`"
    for config in _plateaus_by_step(trainer):
        yield f"`{type(config.scheduler).__name__}` monitors `{config.monitor}` by steps"
    yield from _reads_of_arguments(module.training_step)
    for code in _reached(trainer, [module.training_step, *(type(each).step for each in trainer.optimizers)]):
        read = set()
        for where, operation, name in _names_in(code):
            if operation.startswith("LOAD") and not re.search("FAST|DEREF|CLOSURE", operation):
                read.add(name)
                if _COUNTERS.fullmatch(name):
                    yield f"{where} reads `{name}`"
            elif operation in ("STORE_ATTR", "STORE_GLOBAL") and name in read:
                yield f"{where} updates `{name}`"  # as in `self.steps += 1`


def _unknown_hooks(trainer: pl.Trainer) -> Iterator[tuple[Any, str]]:
    """Yield the objects and names of hooks in each step, from any class or set on the instance, that are not known."""
    for owner in (trainer.lightning_module, getattr(trainer, "datamodule", None), *vars(trainer)["callbacks"]):
        for hook in filter(partial(hasattr, owner), _STEP_HOOKS):
            function = getattr(original(owner, hook), "__func__", None)
            is_ours = function is not None and function.__module__.startswith("lightning_gossip.")
            if not is_ours and all(function is not getattr(kind, hook, ...) for kind in _KNOWN):
                yield owner, hook


def _plateaus_by_step(trainer: pl.Trainer) -> list[Any]:
    return [config for config in trainer.lr_scheduler_configs if config.reduce_on_plateau and config.interval == "step"]


def _reads_of_arguments(step: Any, known: int = 1) -> Iterator[str]:
    """Yield where ``training_step``, or a decorator of it, reads an argument other than the ``known`` first ones."""
    if isinstance(step, MethodType):
        yield from _reads_of_arguments(step.__func__, known + 1)
    elif not isinstance(step, FunctionType):
        yield f"`training_step` is a `{type(step).__name__}`"
    elif hasattr(step, "__wrapped__") and _is_installed(step.__globals__.get("__name__", "")):
        yield from _reads_of_arguments(step.__wrapped__, known)
    else:
        names, *starred = inspect.getargs(step.__code__)
        others = {*names[known:], *starred, "dataloader_iter"}
        for where, operation, name in _names_in(step.__code__):
            if name in others and re.search("LOAD_(FAST|DEREF|CLOSURE)", operation):
                yield f"{where} reads `{name}`"


def _names_in(code: CodeType) -> Iterator[tuple[str, str, str]]:
    """Yield the place, the operation and the name or text of each instruction that has one."""
    for each in dis.get_instructions(code):
        where = f"{os.path.basename(code.co_filename)}:{each.positions and each.positions.lineno}"
        values = each.argval if isinstance(each.argval, tuple) else (each.argval,)
        yield from ((where, each.opname, value) for value in values if isinstance(value, str))


def _is_installed(module: str) -> bool:
    """Whether the module with this name belongs to Python, to this package or to an installed library."""
    package = module.partition(".")[0]
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    return package in sys.stdlib_module_names or package == "lightning_gossip" or "-packages" in file


def _reached(trainer: pl.Trainer, pending: list[Any]) -> Iterator[CodeType]:
    """Yield the program's code that these functions may run: each name in it is looked up in all objects found."""
    kinds = set(type(trainer.lightning_module).__mro__) - set(pl.LightningModule.__mro__)
    packages = {kind.__module__.partition(".")[0] for kind in kinds} - {"torch"}

    def is_own(module: str) -> bool:
        return module.partition(".")[0] in packages or not _is_installed(module)

    names, seen = {"__call__", "forward"}, {}
    spaces: list[Mapping[str, Any]] = []
    while pending := [each for each in pending if id(each) not in seen]:
        for thing in pending:  # it grows
            if id(thing) in seen:
                continue
            seen[id(thing)] = thing
            pending += _parts_of(thing)
            if isinstance(thing, CodeType):
                names.update(thing.co_names)
                yield thing
            elif isinstance(thing, FunctionType) and is_own(thing.__globals__.get("__name__", "")):
                spaces.append(thing.__globals__)
                pending.append(thing.__code__)
                with suppress(ValueError):  # a variable of the closure has no value yet
                    pending += [cell.cell_contents for cell in thing.__closure__ or ()]
            elif isinstance(thing, ModuleType | type):
                spaces += [vars(thing)] * is_own(thing.__module__ if isinstance(thing, type) else thing.__name__)
            elif is_own(type(thing).__module__):
                spaces.append(getattr(thing, "__dict__", {}))
                pending += type(thing).__mro__
        pending = [space[name] for space in spaces for name in sorted(names & space.keys())]


def _parts_of(thing: Any) -> list[Any]:
    """Return what a wrapper or a container may call, whoever has written it."""
    if isinstance(thing, CodeType):
        return [each for each in thing.co_consts if isinstance(each, CodeType)]
    if isinstance(thing, nn.Module):
        return [*thing.children(), *thing._forward_pre_hooks.values(), *thing._forward_hooks.values()]
    is_wrapper = isinstance(thing, FunctionType | MethodType | partial | property | staticmethod | classmethod)
    names = ("__func__", "__self__", "__wrapped__", "func", "fget") * is_wrapper
    return [getattr(thing, name) for name in names if hasattr(thing, name)]
