"""The attributes of a script's objects, under paths that are the same in every process that runs the script."""

import operator
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from lightning_gossip.trainer.internals import epoch_hooks, loaders
from lightning_gossip.trainer.internals.names import Strategy, pl

ITERATED = ("stream", "sampler", "batch_sampler")
"""Paths begin with these if their objects may change while a loader is iterated."""

DATA = (*ITERATED, "dataset", "collate_fn", "datamodule")
"""Paths begin with these if their objects may decide what a loader yields."""

_DEPTH = 4
"""Number of objects and containers that are followed from a layer, a callback, a dataset or a sampler."""

_LARGEST = 1000
"""A container with more entries is data, and is not followed."""

_OF_LIGHTNING = frozenset(vars(pl.LightningModule())) - {"training", "_automatic_optimization"}
_OF_TRAINER = ("accumulate_grad_batches", "gradient_clip_val", "gradient_clip_algorithm", "check_val_every_n_epoch")
_TABLES = ("_modules", "_forward_hooks", "_forward_pre_hooks")
_OPAQUE = (type, ModuleType, FunctionType, MethodType, Tensor, Optimizer, DataLoader, pl.Trainer, Strategy)


class Namespace(NamedTuple):
    """The attributes of an object, or the entries of a dict.

    Attributes:
        owner: the ``id`` of that object or dict.
        assign: sets the value of a key.
    """

    owner: int
    values: Mapping[Any, Any]
    assign: Callable[[Any, Any], None]


def namespaces(trainer: pl.Trainer) -> dict[str, Namespace]:
    """Return those of the module, the callbacks, the training data and the Trainer's settings, by path."""
    module = trainer.lightning_module
    layers = dict(module.named_modules(prefix="module"))
    walk = _Walk(skipped={id(each) for each in (*layers.values(), *epoch_hooks.weight_averagers(trainer))})
    for path, owner in (*_data_of(trainer), *_callbacks_of(trainer)):
        walk.visit(path, owner, _DEPTH)
    for path, layer in layers.items():
        walk.add_layer(path, layer)
    parameters = dict(module.named_parameters())
    flags = {name: parameter.requires_grad for name, parameter in parameters.items()}
    settings = {name: getattr(trainer, name) for name in _OF_TRAINER}
    return walk.found | {
        "requires_grad": Namespace(id(module), flags, partial(_set_requires_grad, parameters)),
        "trainer": Namespace(id(trainer), settings, partial(setattr, trainer)),
    }


def _set_requires_grad(parameters: Mapping[str, Tensor], name: str, value: bool) -> None:
    if name in parameters:
        parameters[name].requires_grad_(value)


def _data_of(trainer: pl.Trainer) -> Iterator[tuple[str, object]]:
    for index, loader in enumerate(loaders.training_loaders(trainer)):
        if not isinstance(loader, DataLoader):
            yield f"stream[{index}]", loader
            continue
        yield f"{'dataset' if loaders.is_indexed(loader) else 'stream'}[{index}]", loader.dataset
        for name in ("sampler", "batch_sampler", "collate_fn"):
            yield f"{name}[{index}]", getattr(loader, name)
    yield "datamodule", vars(trainer).get("datamodule")


def _callbacks_of(trainer: pl.Trainer) -> Iterator[tuple[str, object]]:
    names: list[str] = []
    for callback in vars(trainer)["callbacks"]:
        if callback is not trainer.progress_bar_callback:
            name = type(callback).__name__
            yield f"{name}[{names.count(name)}]", callback
            names.append(name)


class _Walk:
    """Collects each namespace once, under the first path that leads to it."""

    def __init__(self, skipped: set[int]) -> None:
        self.found: dict[str, Namespace] = {}
        self._seen = skipped

    def visit(self, path: str, value: object, depth: int) -> None:
        if id(value) in self._seen or isinstance(value, _OPAQUE):
            return
        if isinstance(value, (nn.Module, Dataset, Sampler)):
            depth = _DEPTH
        if depth == 0 or (isinstance(value, (dict, list, tuple)) and len(value) > _LARGEST):
            return
        if isinstance(value, Synchronized):  # as scripts share a number with persistent workers
            self.found[path] = Namespace(id(value), {"value": value.value}, partial(setattr, value))
            return
        if isinstance(value, (list, tuple)):
            self._follow(path, dict(enumerate(value)), depth)
            return
        entries = value if isinstance(value, dict) else getattr(value, "__dict__", None)
        if isinstance(entries, dict):
            self._seen.add(id(value))
            self._add(path, entries, dict(entries))
            self._follow(path, self.found[path].values, depth)

    def add_layer(self, path: str, layer: nn.Module) -> None:
        """Add a layer of the module, without the tensors that a checkpoint has."""
        attributes = vars(layer)
        own = {name: value for name, value in attributes.items() if name not in _OF_LIGHTNING}
        self._add(path, attributes, own)
        self._follow(path, own, _DEPTH)
        for name in _TABLES:
            self._add(f"{path}.{name}", attributes[name], dict(attributes[name].items()))
        buffers = {name: layer._buffers[name] for name in layer._non_persistent_buffers_set}
        register = partial(layer.register_buffer, persistent=False)
        self.found[f"{path}._buffers"] = Namespace(id(layer), buffers, register)

    def _add(self, path: str, entries: dict[Any, Any], values: Mapping[Any, Any]) -> None:
        named = {key: value for key, value in values.items() if type(key) in (str, int)}
        self.found[path] = Namespace(id(entries), named, partial(operator.setitem, entries))

    def _follow(self, path: str, values: Mapping[Any, Any], depth: int) -> None:
        for key, value in values.items():
            self.visit(f"{path}.{key}", value, depth - 1)
