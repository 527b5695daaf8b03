"""Which code belongs to an installed library, and what the analysis knows about such code."""

from __future__ import annotations

import logging
import random
import site
import sys
import sysconfig
from collections import deque
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.distributions import Distribution


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_STATELESS_PACKAGES = _names("torch torchvision torchaudio torchmetrics numpy einops math random time typing warnings")

_STATEFUL_MODULES = ("torch.distributed.", "torch.optim.", "torch.serialization.", "torch.nn.utils.prune.")

_STATEFUL_FUNCTIONS = _names("""
    manual_seed seed set_rng_state save savez savetxt save_image load loadtxt vector_to_parameters at
""")

_WRITE_FIRST_ARGUMENT = _names("shuffle copyto put place putmask put_along_axis fill_diagonal")

INSPECTING = _names("""
    abs all any bool callable divmod float format hasattr id int isinstance issubclass len pow print range repr round
    slice str nullcontext suppress
""")
"""Functions of Python that return a new value, and neither change nor call their arguments."""

COLLECTING = _names(
    "list tuple set frozenset dict sorted reversed iter filter map chain islice OrderedDict defaultdict"
)
"""Functions of Python that return a container of their arguments' elements."""

SELECTING = _names("min max sum next")
"""Functions of Python that may return one of their arguments or of their elements."""

VIEWS = _names("""
    data grad T mT real flat detach view view_as reshape reshape_as flatten unflatten ravel squeeze unsqueeze expand
    expand_as broadcast_to t transpose swapaxes permute movedim narrow select diagonal unfold as_strided split chunk
    unbind contiguous to type type_as cpu cuda float double half bfloat16 long int bool numpy from_numpy as_tensor
    asarray atleast_1d atleast_2d rearrange cast storage untyped_storage
""")
"""Attributes, methods and functions whose result may share memory with a tensor or an array."""

PLAIN_PROPERTIES = _names("""
    trainer hparams device dtype current_epoch global_rank local_rank world_size max_epochs max_steps
""")
"""Properties of Lightning that are safe to evaluate. Others may load data or call a collective."""

MEMBERS = _names("parameters buffers children modules")
"""Methods that list the members of a module; each also exists with the prefix ``named_``."""

_CONTAINER_READERS = _names("get keys values items index count copy")
_LOGGING = _names("debug info warning error")
_ARRAY_WRITERS = _names("fill put sort partition resize itemset tofile dump")

TEMPORARY_METHODS = frozenset(
    name for kind in (Tensor, np.ndarray, Distribution, list, dict, set, str, float, int) for name in dir(kind)
) - {"tofile", "dump"} | {"save_for_backward"}
"""Methods that may be called on a temporary value of unknown type."""

CONTAINERS = (list, tuple, set, frozenset, deque, nn.Sequential, nn.ModuleList, nn.ParameterList)
MAPPINGS = (Mapping, nn.ModuleDict, nn.ParameterDict)


def is_installed(module: str) -> bool:
    """Whether the module with this name belongs to Python, to this package or to an installed library."""
    package = module.partition(".")[0]
    if package == "lightning_gossip":
        return True
    # extension modules may have no file of their own
    files = (getattr(sys.modules.get(name), "__file__", None) for name in (package, module))
    if (file := next(filter(None, files), None)) is None:
        return package in sys.stdlib_module_names
    # on Windows, `site` also lists the environment's root, which may contain the script
    folders = tuple(each for each in (*site.getsitepackages(), site.getusersitepackages()) if each != sys.prefix)
    if package in sys.stdlib_module_names:
        # on Windows, extension modules lie beside the standard library
        folders += (sysconfig.get_path("stdlib"), str(Path(sys.base_exec_prefix, "DLLs")))
    return package in _STATELESS_PACKAGES or _is_within(file, folders)


@cache
def _is_within(file: str, folders: tuple[str, ...]) -> bool:
    return any(Path(file).parent.resolve().is_relative_to(Path(folder).resolve()) for folder in folders)


def module_of(function: Any) -> str:
    """Return the name of the module that defines a function, a class, or the class of another callable."""
    receiver = getattr(function, "__self__", None)
    return getattr(function, "__module__", None) or type(function if receiver is None else receiver).__module__


def has_receiver(function: Any) -> bool:
    """Whether a function is bound to an object that it may change, other than a random number generator."""
    receiver = getattr(function, "__self__", None)
    return not (receiver is None or isinstance(receiver, ModuleType | random.Random | np.random.RandomState))


def is_stateless(module: str, name: str) -> bool:
    """Whether a library function keeps no state, other than in its arguments and in random number generators."""
    if name in _STATEFUL_FUNCTIONS or f"{module}.".startswith(_STATEFUL_MODULES):
        return False
    return module.partition(".")[0] in _STATELESS_PACKAGES


def is_in_place(name: str) -> bool:
    """Whether a library function with this name writes to its first argument."""
    return name.endswith("_") or name in _WRITE_FIRST_ARGUMENT


def only_reads(owner: Any, method: str) -> bool:
    """Whether a library's method is known to leave its object unchanged."""
    if isinstance(owner, Tensor):
        return not is_in_place(method) and not method.startswith("register_")
    if isinstance(owner, np.ndarray):
        return not is_in_place(method) and method not in _ARRAY_WRITERS
    if isinstance(owner, logging.Logger):
        return method in _LOGGING
    if isinstance(owner, CONTAINERS + MAPPINGS):
        return method in _CONTAINER_READERS
    return isinstance(owner, Distribution)
