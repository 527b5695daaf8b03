"""Optimizers that a shard can run, and their description as an import path with JSON keywords.

A shard boundary can lie within a tensor, so only optimizers that treat each element separately are allowed. A received
path is only looked up in the list below and never imported.
"""

import functools
import inspect
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

_PREFIX = "torch.optim."

ELEMENT_WISE: Mapping[str, type[torch.optim.Optimizer]] = {
    _PREFIX + optimizer.__name__: optimizer
    for optimizer in (
        torch.optim.ASGD,
        torch.optim.Adadelta,
        torch.optim.Adagrad,
        torch.optim.Adam,
        torch.optim.AdamW,
        torch.optim.Adamax,
        torch.optim.NAdam,
        torch.optim.RAdam,
        torch.optim.RMSprop,
        torch.optim.Rprop,
        torch.optim.SGD,
    )
}
"""Allowed optimizers by import path. LBFGS, Muon and Adafactor mix elements; SparseAdam needs sparse gradients."""

_UNFIT_KEYWORDS = ("params", "capturable", "differentiable")


@dataclass(frozen=True)
class ServerOptimizer:
    """Description of an element-wise optimizer, from which :meth:`build` creates it.

    Attributes:
        path: a key of :data:`ELEMENT_WISE`.
        keywords: keyword arguments of the class, as JSON types.

    Raises:
        ValueError: if the path is not allowed, or the class does not accept these keywords.
    """

    path: str
    keywords: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        allowed = (
            f"one of {', '.join(ELEMENT_WISE)}, its import path, a functools.partial of one with JSON-able keywords, or"
            " a mapping with `class_path` and `init_args`"
        )
        if self.path not in ELEMENT_WISE:
            why = "a shard boundary can lie within a tensor, so the optimizer must be element-wise"
            raise ValueError(f"`server_optimizer` must be {allowed} ({why}), got {self.path}")
        if unfit := sorted(set(self.keywords) & set(_UNFIT_KEYWORDS)):
            raise ValueError(f"`server_optimizer` must be {allowed}. It cannot be given `{unfit[0]}`.")
        try:
            self.state_tensors(torch.float32, 1)
        except (TypeError, ValueError, RuntimeError, AssertionError) as error:
            keywords = dict(self.keywords)
            raise ValueError(
                f"`server_optimizer` must have keywords that {self.path} accepts, got {keywords}: {error}"
            ) from None

    @classmethod
    def of(cls, server_optimizer: Any) -> ServerOptimizer:
        """Return the description of an optimizer that is given in any of the accepted forms.

        Args:
            server_optimizer: a class; a :class:`functools.partial` of one; the import path of a class; or, as in a
                configuration file, a mapping with ``class_path`` and optionally ``init_args``.

        Raises:
            ValueError: if it has none of these forms, is not element-wise, or has keywords that are not JSON.
        """
        keywords: dict[str, Any] = {}
        optimizer = server_optimizer
        if isinstance(optimizer, functools.partial):
            if optimizer.args:
                raise ValueError(f"`server_optimizer` must have keyword arguments only, got {optimizer.args!r}")
            keywords, optimizer = optimizer.keywords, optimizer.func
        if hasattr(optimizer, "class_path"):  # a namespace from jsonargparse
            optimizer = vars(optimizer)
        if isinstance(optimizer, Mapping):
            fits = isinstance(optimizer.get("class_path"), str) and set(optimizer) <= {"class_path", "init_args"}
            arguments = optimizer.get("init_args") or {}
            arguments = vars(arguments) if hasattr(arguments, "__dict__") else arguments
            if not fits or not isinstance(arguments, Mapping):
                raise ValueError(
                    "`server_optimizer`, if a mapping, must have `class_path` (an import path) and optionally"
                    f" `init_args` (a mapping of keywords), got {dict(optimizer)}"
                )
            keywords = dict(arguments)
            optimizer = optimizer["class_path"]
        if isinstance(optimizer, str):
            path = _by_other_names().get(optimizer, optimizer)
            keywords = _without_defaults(path, keywords)
        else:
            paths = [path for path, known in ELEMENT_WISE.items() if known is optimizer]
            path = paths[0] if paths else getattr(optimizer, "__qualname__", repr(optimizer))
        try:
            as_json = json.loads(json.dumps(keywords, allow_nan=False))
        except (TypeError, ValueError) as error:
            raise ValueError(
                f"`server_optimizer` must have keywords that JSON can represent, got {keywords}: {error}"
            ) from None
        return cls(path, as_json)

    def build(self, parameters: Sequence[Tensor]) -> torch.optim.Optimizer:
        """Create the optimizer for ``parameters``."""
        optimizer = ELEMENT_WISE[self.path](list(parameters), **_with_tuples(self.keywords))
        # Even on the CPU, each step would ask CUDA whether it captures a graph. That creates a context on the first
        # GPU, and keeps forked ranks from using CUDA. The method's name depends on torch's version.
        checks = ("_accelerator_graph_capture_health_check", "_cuda_graph_capture_health_check")
        vars(optimizer).update(dict.fromkeys(checks, lambda: None))
        return optimizer

    def state_tensors(self, dtype: torch.dtype, numel: int) -> dict[str, tuple[torch.dtype, tuple[int, ...]]]:
        """Return dtype and shape, by name, of the optimizer's state for a 1-D parameter after a step.

        They are found by making a step with a small parameter.

        Raises:
            ValueError: if the state has anything but scalars and tensors of the parameter's shape.
        """
        parameter = torch.zeros(2, dtype=dtype, requires_grad=True, device="cpu")
        parameter.grad = torch.zeros_like(parameter)
        optimizer = self.build([parameter])
        optimizer.step()
        found = {}
        for name, value in sorted(optimizer.state[parameter].items()):
            if not isinstance(value, Tensor) or value.shape not in ((), parameter.shape):
                raise ValueError(f"its state '{name}' is not element-wise")
            found[name] = value.dtype, (numel,) * value.dim()
        return found


def _by_other_names() -> dict[str, str]:
    """Return the keys of :data:`ELEMENT_WISE` by defining module and class name, as a saved configuration has them."""
    return {f"{known.__module__}.{known.__name__}": path for path, known in ELEMENT_WISE.items()}


def _without_defaults(path: str, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keywords that differ from the class's defaults; a saved configuration lists all, even ``params``."""
    if path not in ELEMENT_WISE:
        return dict(keywords)
    defaults = {name: each.default for name, each in inspect.signature(ELEMENT_WISE[path]).parameters.items()}
    usual = _with_tuples(defaults | {"params": None}).items()
    return {name: value for name, value in _with_tuples(keywords).items() if (name, value) not in usual}


def _with_tuples(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keywords with tuples, as optimizers take them, for the lists of JSON."""
    return {name: tuple(value) if isinstance(value, list) else value for name, value in keywords.items()}
