"""How an optimizer's step depends on the size of the gradient, by what its parameter groups record.

A class's name and library decide only what the groups leave open. No optimizer is ever stepped to find out.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any

from torch.optim import Optimizer

Group = Mapping[str, Any]


class Kind(Enum):
    """The kinds of parameter groups."""

    NORMALIZED = auto()
    """The step is divided by the gradient's size, as in Adam, Lion and Muon."""
    PROPORTIONAL = auto()
    """The step is proportional to the gradient, as in SGD."""
    OWN_RATE = auto()
    """The optimizer finds its rate itself, as Prodigy does."""
    UNKNOWN = auto()


_NORMALIZED_RECORDS = (
    {"betas", "eps"},  # Adam, and what derives from it
    {"alpha", "eps", "centered"},  # RMSprop
    {"lr_decay", "eps"},  # Adagrad
    {"beta2_decay", "eps"},  # torch's Adafactor
    {"decay_rate", "eps"},  # other Adafactors
    {"ns_steps"},  # Muon
)
_NORMALIZED_NAMES = {"Adadelta", "Lion", "MADGRAD", "Kron"}
_PROPORTIONAL_NAMES = {
    "SGD",
    "SGD8bit",
    "SGD32bit",
    "ASGD",
    "SGDW",
    "SGDP",
    "SGDScheduleFree",
    "SGDScheduleFreeClosure",
}

_DECOUPLING_FLAGS = ("decoupled_weight_decay", "decoupled_decay", "decoupled", "weight_decouple", "decouple")
_DECAY_AFTER_NORMALIZING = {"Lamb", "NvNovoGrad", "Kron"}
"""With either value of their flag, these add the decay to the normalized gradient."""
_DECAY_IN_GRADIENT = {
    "torch": ("Adamax", "SparseAdam", "RMSprop", "Adagrad", "Adadelta"),
    "bitsandbytes": ("RMSprop", "Adagrad", "LARS", "PytorchLARS"),
    "timm": ("NAdamLegacy",),
    "torchao": ("Adam8bit", "Adam4bit", "AdamFp8"),
    "transformers": (),
    "schedulefree": (),
    "lion_pytorch": (),
}
"""By library, how the names begin of the optimizers without a flag that add their decay to the gradient."""


def kind_of(optimizer: Optimizer, group: Group) -> Kind:
    """Return the kind of one of an optimizer's groups."""
    if not has_rate(group) or {"d", "k"} <= group.keys():  # D-Adaptation and Prodigy record their estimate as `d`
        return Kind.OWN_RATE
    if _is_lars(group):
        return _kind_of_lars(group)
    names = class_names(optimizer)
    if names.isdisjoint(_NORMALIZED_NAMES) and not _records_normalization(optimizer, group):
        return Kind.UNKNOWN if names.isdisjoint(_PROPORTIONAL_NAMES) else Kind.PROPORTIONAL
    if any(each.get("weight_decay") and decouples(optimizer, each) is None for each in optimizer.param_groups):
        return Kind.UNKNOWN  # either assumption could change the decay's strength
    return Kind.NORMALIZED


def has_rate(group: Group) -> bool:
    """Whether ``lr`` sets the length of a group's steps; not so in L-BFGS, and in Adafactor with a relative step."""
    return group.get("lr") is not None and not group.get("relative_step") and "line_search_fn" not in group


def decouples(optimizer: Optimizer, group: Group) -> bool | None:
    """Whether an optimizer keeps its weight decay out of what it normalizes; None if that is not known."""
    names = class_names(optimizer)
    if _is_lars(group):
        return False
    if not names.isdisjoint(_DECAY_AFTER_NORMALIZING | _PROPORTIONAL_NAMES):
        return True
    for flag in _DECOUPLING_FLAGS:
        if flag in group:
            return bool(group[flag])
    for kind in _classes(optimizer):
        if (exceptions := _DECAY_IN_GRADIENT.get(_library(kind))) is not None:
            return not kind.__name__.startswith(exceptions)
    is_named_so = any("AdamW" in name or name in ("Lion", "Muon") for name in names)
    return True if is_named_so else None


def has_fixed_constants(optimizer: Optimizer) -> bool:
    """Whether the step may be captured in a CUDA graph, or is compiled for each value of ``eps``, as torchao's is."""
    is_capturable = any(group.get("capturable") for group in optimizer.param_groups)
    return is_capturable or "torchao" in _libraries(optimizer)


def has_torchs_step(optimizer: Optimizer) -> bool:
    """Whether the ``step`` is one of ``torch.optim``, which updates the groups' tensors and calls no other one."""
    return bool(type(optimizer).step.__module__.startswith("torch.optim."))


def groups_of_held(optimizer: Optimizer) -> set[int]:
    """Return the ids of the groups of the optimizers in this one's attributes, to which its ``step`` may delegate."""
    if has_torchs_step(optimizer):
        return set()
    held: list[Any] = []
    for value in vars(optimizer).values():
        held += value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
    return {id(group) for each in held if isinstance(each, Optimizer) for group in each.param_groups}


def class_names(optimizer: Optimizer) -> set[str]:
    """Return the names of an optimizer's class and of its parents."""
    return {kind.__name__ for kind in _classes(optimizer)}


def _records_normalization(optimizer: Optimizer, group: Group) -> bool:
    if "hessian_power" in group:  # AdaHessian has Adam's entries, and divides by the curvature
        return False
    if group.get("eps") == 0 and "bitsandbytes" in _libraries(optimizer):  # it has Adam's entries for SGD too
        return False
    return any(keys <= group.keys() for keys in _NORMALIZED_RECORDS)


def _is_lars(group: Group) -> bool:
    return "trust_coeff" in group or "trust_coefficient" in group


def _kind_of_lars(group: Group) -> Kind:
    """LARS is plain SGD in groups without weight decay. With ``trust_clip``, it is whichever makes the shorter step."""
    if not group.get("weight_decay") and not group.get("always_adapt"):
        return Kind.PROPORTIONAL
    return Kind.UNKNOWN if group.get("trust_clip") else Kind.NORMALIZED


def _classes(optimizer: Optimizer) -> list[type]:
    return [kind for kind in type(optimizer).__mro__ if issubclass(kind, Optimizer) and kind is not Optimizer]


def _library(kind: type) -> str:
    return kind.__module__.partition(".")[0]


def _libraries(optimizer: Optimizer) -> set[str]:
    return set(map(_library, _classes(optimizer)))
