"""A heuristic for whether a script trains the same if a slow rank skips steps, and a fast one repeats some.

Scripts count steps in more ways than can be followed, so this module only looks for reasons to doubt: hooks in each
step, reads of Lightning's counters, and state that outlives a step (:mod:`.side_effects`). A failure of the analysis is
such a reason too. A needless doubt costs speed, and never a result. The heuristic does not read datasets, or installed
libraries other than the one that defines the LightningModule.

The heuristic is frozen: released scripts rely on its decisions, and more rules did not make it accept many more real
modules. Users who want load balancing pass ``load_balancing=True``.
"""

from __future__ import annotations

import dis
import inspect
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils import data

from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import original
from lightning_gossip.trainer.load_balancing.side_effects.calls import Analysis
from lightning_gossip.trainer.load_balancing.side_effects.libraries import is_installed

_STEP_HOOKS = """
    on_before_batch_transfer transfer_batch_to_device on_after_batch_transfer on_train_batch_start on_before_zero_grad
    optimizer_zero_grad on_before_backward backward on_after_backward on_before_optimizer_step
    configure_gradient_clipping optimizer_step lr_scheduler_step on_train_batch_end
""".split()

_CALLBACKS = "ModelCheckpoint Timer LearningRateMonitor DeviceStatsMonitor TQDMProgressBar RichProgressBar".split()
_KNOWN = (pl.LightningModule, pl.Callback, *(getattr(pl.callbacks, name) for name in _CALLBACKS))
"""The classes whose hooks in each step do nothing, or follow the steps of the run."""

_TORCH_HOOKS = re.compile("(_global)?_(forward|backward|optimizer|optimizer_step)(_pre|_post)?_hooks")

_SAMPLERS = "Batch Sequential Random SubsetRandom WeightedRandom Distributed".split()

_COUNTERS = re.compile(
    "global_step|(total_)?batch_idx|num_training_batches|is_last_batch|fit_loop|lr_schedulers|last_epoch|locals"
    r"|strategy|should_stop|save_checkpoint|all_gather\w*|all_reduce|broadcast|barrier"
    "|num_batches_tracked|_?update_count|metric_state|_step_count|n_averaged"
)
"""Names by which code learns its step, or does what all ranks must do in the same step."""


def analyze(trainer: pl.Trainer) -> Script:
    """Return the analysis of the Trainer's script. This is the package's only way into the heuristic."""
    return Script(trainer)


@dataclass(frozen=True)
class Script:
    """The questions that the heuristic answers. Each call inspects the script as it is now."""

    trainer: pl.Trainer

    def doubt(self, loader: Any = None, sampler: Any = None) -> str:
        """Return the first reason why every rank must take every step; empty if there is none.

        Args:
            loader, sampler: the training loader and the script's own sampler in it, if they should be checked too.
        """
        try:
            doubt = next(_doubts(self.trainer), "")
        except Exception as error:  # noqa: BLE001 - inspecting a script's objects can raise anything
            return f"the analysis of `training_step` failed with {type(error).__name__}: {str(error)[:100]}"
        return doubt if doubt or loader is None else _doubt_in_loader(loader, sampler)

    def monitored(self) -> set[str] | None:
        """Return the names of the logged values that the script reads after each step; None if it may read any."""
        try:
            return _monitored(self.trainer)
        except Exception:  # noqa: BLE001 - as in `doubt`
            return None


def _doubt_in_loader(loader: Any, sampler: Any) -> str:
    """Return why a loader with this sampler of the script is not of a known kind; empty if it is."""
    if type(loader).__iter__ is not data.DataLoader.__iter__:
        return f"`{type(loader).__name__}` has its own `__iter__`"
    known = (type(None), *(getattr(data, f"{name}Sampler") for name in _SAMPLERS))
    samplers = (loader.batch_sampler, sampler, getattr(sampler, "sampler", None))
    return next((f"`{type(s).__name__}` is not one of torch's samplers" for s in samplers if type(s) not in known), "")


def _monitored(trainer: pl.Trainer) -> set[str] | None:
    hooks = list(_unknown_hooks(trainer))
    functions = [trainer.lightning_module.training_step, *(original(owner, hook) for owner, hook in hooks)]
    if any({"callback_metrics", "logged_metrics"} & set(code.co_names) for code in _reached(trainer, functions)):
        return None
    monitors = [*(owner for owner, _ in hooks), *_plateaus_by_step(trainer)]
    names = (getattr(each, "monitor", None) for each in monitors)
    return {name.removesuffix("_step") for name in names if isinstance(name, str)}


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
    hooks = _torch_hooks(trainer)
    optimizer_steps = [type(each).step for each in trainer.optimizers]
    for code in _reached(trainer, [module.training_step, *optimizer_steps, *hooks]):
        for where, operation, name in _names_in(code):
            if _is_read(operation) and _COUNTERS.fullmatch(name):
                yield f"{where} reads `{name}`"
    # an optimizer exists to write to parameters and to its state, so only a counter beside them is a reason
    for code in _reached(trainer, optimizer_steps):
        yield from _updates(code)
    if doubt := Analysis(_own_modules(trainer)).doubt(module, hooks):
        yield doubt


def _is_read(operation: str) -> bool:
    """Whether an instruction loads an attribute, a global variable or a constant."""
    return operation.startswith("LOAD") and not re.search("FAST|DEREF|CLOSURE", operation)


def _updates(code: CodeType) -> Iterator[str]:
    """Yield where code sets an attribute or a global variable that it has read, as in ``self.steps += 1``."""
    read = set()
    for where, operation, name in _names_in(code):
        if _is_read(operation):
            read.add(name)
        elif operation in ("STORE_ATTR", "STORE_GLOBAL") and name in read:
            yield f"{where} updates `{name}`"


def _torch_hooks(trainer: pl.Trainer) -> list[Any]:
    """Return the hooks that torch calls in each step: on layers, parameters and optimizers, and the global ones."""
    module = trainer.lightning_module
    owners = [*module.modules(), *trainer.optimizers, inspect.getmodule(nn.Module), inspect.getmodule(Optimizer)]
    tables = [table for owner in owners for name, table in vars(owner).items() if _TORCH_HOOKS.fullmatch(name)]
    for parameter in module.parameters():
        tables += [parameter._backward_hooks, parameter._post_accumulate_grad_hooks]
    return [hook for table in tables if table for hook in table.values()]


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
    elif hasattr(step, "__wrapped__") and is_installed(step.__globals__.get("__name__", "")):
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


def _own_modules(trainer: pl.Trainer) -> Callable[[str], bool]:
    """Return a test for the names of the script's modules, and of the library that defines its LightningModule."""
    kinds = set(type(trainer.lightning_module).__mro__) - set(pl.LightningModule.__mro__)
    packages = {kind.__module__.partition(".")[0] for kind in kinds} - {"torch", *sys.stdlib_module_names}
    libraries = {kind.__module__.partition(".")[0] for kind in pl.LightningModule.__mro__}  # also if run from source

    @cache
    def is_own(module: str) -> bool:
        package = module.partition(".")[0]
        return package in packages or not (package in libraries or is_installed(module))

    return is_own


def _reached(trainer: pl.Trainer, pending: list[Any]) -> Iterator[CodeType]:
    """Yield the script's code that these functions may run: each name in it is looked up in all objects found."""
    is_own = _own_modules(trainer)
    pending = list(pending)
    names = {"__call__", "forward"}
    seen = {}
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
                if is_own(thing.__module__ if isinstance(thing, type) else thing.__name__):
                    spaces.append(vars(thing))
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
    if not isinstance(thing, FunctionType | MethodType | partial | property | staticmethod | classmethod):
        return []
    names = ("__func__", "__self__", "__wrapped__", "func", "fget")
    return [getattr(thing, name) for name in names if hasattr(thing, name)]
