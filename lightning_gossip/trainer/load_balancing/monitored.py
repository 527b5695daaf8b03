"""Finds the logged values that a script reads after each step, so that ranks wait for each other only for those."""

import site
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from torch import nn

from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import original

_STEP_HOOKS = """
    on_before_batch_transfer transfer_batch_to_device on_after_batch_transfer on_train_batch_start on_before_zero_grad
    optimizer_zero_grad on_before_backward backward on_after_backward on_before_optimizer_step
    configure_gradient_clipping optimizer_step lr_scheduler_step on_train_batch_end
""".split()

_CALLBACKS = "ModelCheckpoint Timer LearningRateMonitor DeviceStatsMonitor TQDMProgressBar RichProgressBar".split()
_KNOWN = (pl.LightningModule, pl.Callback, *(getattr(pl.callbacks, name) for name in _CALLBACKS))
"""The classes whose hooks in each step read no logged value, or wait for all ranks before they do."""


def monitored(trainer: pl.Trainer) -> set[str] | None:
    """Return the names of the logged values that the script reads after each step; None if it may read any."""
    try:
        return _monitored(trainer)
    except Exception:  # noqa: BLE001 - inspecting a script's objects can raise anything
        return None


def _monitored(trainer: pl.Trainer) -> set[str] | None:
    hooks = list(_unknown_hooks(trainer))
    functions = [trainer.lightning_module.training_step, *(original(owner, hook) for owner, hook in hooks)]
    if any({"callback_metrics", "logged_metrics"} & set(code.co_names) for code in _reached(trainer, functions)):
        return None
    monitors = [*(owner for owner, _ in hooks), *_plateaus_by_step(trainer)]
    names = (getattr(each, "monitor", None) for each in monitors)
    return {name.removesuffix("_step") for name in names if isinstance(name, str)}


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


def _own_modules(trainer: pl.Trainer) -> Callable[[str], bool]:
    """Return a test for the names of the script's modules, and of the library that defines its LightningModule."""
    kinds = set(type(trainer.lightning_module).__mro__) - set(pl.LightningModule.__mro__)
    packages = {kind.__module__.partition(".")[0] for kind in kinds} - {"torch", *sys.stdlib_module_names}
    libraries = {kind.__module__.partition(".")[0] for kind in pl.LightningModule.__mro__}  # also if run from source

    @cache
    def is_own(module: str) -> bool:
        package = module.partition(".")[0]
        return package in packages or not (package in libraries or _is_installed(module))

    return is_own


def _is_installed(module: str) -> bool:
    """Whether the module with this name belongs to Python, to this package or to an installed library."""
    package = module.partition(".")[0]
    if package in ("lightning_gossip", "torch"):
        return True
    # extension modules may have no file of their own
    files = (getattr(sys.modules.get(name), "__file__", None) for name in (package, module))
    if (file := next(filter(None, files), None)) is None:
        return package in sys.stdlib_module_names
    # on Windows, `site` also lists the environment's root, which may contain the script
    folders = [each for each in (*site.getsitepackages(), site.getusersitepackages()) if each != sys.prefix]
    if package in sys.stdlib_module_names:
        folders.append(sysconfig.get_path("stdlib"))
    return any(Path(file).parent.resolve().is_relative_to(Path(folder).resolve()) for folder in folders)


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
