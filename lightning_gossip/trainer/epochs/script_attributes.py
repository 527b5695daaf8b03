"""The attributes of a script's objects, under paths that are the same in every process that runs the script."""

from collections.abc import Iterator
from multiprocessing.sharedctypes import Synchronized
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from lightning_gossip.trainer.internals import epoch_hooks, loaders
from lightning_gossip.trainer.internals.names import Strategy, pl

DATA = ("stream", "sampler", "batch_sampler", "dataset", "collate_fn", "datamodule")
"""Paths begin with these if their objects may decide what a loader yields."""

ABSENT = object()
"""Stands for the value of an attribute that does not exist."""

_DEPTH = 4
"""Number of objects and containers that are followed from a layer, a callback, a dataset or a sampler."""

_ROOM = 50_000
"""Entries that are read below the data, the callbacks, the module and its layers, each. Objects share their owner's."""

_OF_SCRIPT = {"training", "_automatic_optimization", "_modules", "_forward_hooks", "_forward_pre_hooks"}
_OF_LIGHTNING = {*vars(pl.LightningModule()), "_internal_optimizer_metadata"} - _OF_SCRIPT
_OF_TRAINER = ("accumulate_grad_batches", "gradient_clip_val", "gradient_clip_algorithm", "check_val_every_n_epoch")
_OPAQUE = (type, ModuleType, FunctionType, MethodType, Tensor, Optimizer, DataLoader, pl.Trainer, Strategy)


class Namespace(NamedTuple):
    """A dict or an object, with a copy of the entries or attributes that count."""

    owner: Any
    values: dict[Any, Any]


def read(owner: Any, key: Any) -> Any:
    """Return the current value in a namespace's ``owner``."""
    return owner.get(key, ABSENT) if isinstance(owner, dict) else getattr(owner, key)


def assign(owner: Any, key: Any, value: Any) -> None:
    """Set a value in a namespace's ``owner``, or delete it."""
    if not isinstance(owner, dict):
        setattr(owner, key, value)
    elif value is ABSENT:
        del owner[key]
    else:
        owner[key] = value


def namespaces(trainer: pl.Trainer) -> dict[str, Namespace]:
    """Return those of the module, the callbacks, the training data and the Trainer's settings, by path."""
    module = trainer.lightning_module
    layers = dict(module.named_modules(prefix="module"))
    walk = _Walk(skipped={id(each) for each in (*layers.values(), *epoch_hooks.weight_averagers(trainer))})
    walk.follow("", dict(_data_of(trainer)), _DEPTH, _ROOM)
    walk.follow("", dict(_callbacks_of(trainer)), _DEPTH, _ROOM)
    for path, layer in layers.items():
        walk.add(path, vars(layer), _DEPTH, _ROOM if layer is module else _ROOM // len(layers))
        buffers = {name: layer._buffers[name] for name in layer._non_persistent_buffers_set}
        walk.found[f"{path}._buffers"] = Namespace(layer._buffers, buffers)
    for path, parameter in module.named_parameters(prefix="module"):
        walk.found[path] = Namespace(parameter, {"requires_grad": parameter.requires_grad})
    return walk.found | {"trainer": Namespace(trainer, {name: getattr(trainer, name) for name in _OF_TRAINER})}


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
        if callback is not trainer.progress_bar_callback and not epoch_hooks.only_logs(callback):
            name = type(callback).__name__
            yield f"{name}[{names.count(name)}]", callback
            names.append(name)


class _Walk:
    """Collects each namespace once, under the first path that leads to it. One that exceeds its room is data."""

    def __init__(self, skipped: set[int]) -> None:
        self.found: dict[str, Namespace] = {}
        self._seen = skipped

    def add(self, path: str, entries: dict[Any, Any], depth: int, room: int) -> None:
        items = dict(entries).items()  # another thread may add one
        values = {key: value for key, value in items if type(key) in (str, int) and key not in _OF_LIGHTNING}
        self.found[path] = Namespace(entries, values)
        self.follow(f"{path}.", values, depth - 1, room - len(values))

    def follow(self, prefix: str, values: dict[Any, Any], depth: int, room: int) -> None:
        owners = {key: value for key, value in values.items() if self._is_followed(value)}
        for key, owner in owners.items():
            is_root = isinstance(owner, (nn.Module, Dataset, Sampler))
            self._visit(f"{prefix}{key}", owner, _DEPTH if is_root else depth, room // len(owners))

    def _is_followed(self, value: object) -> bool:
        has_entries = isinstance(value, (dict, list, tuple)) or isinstance(getattr(value, "__dict__", None), dict)
        return has_entries and id(value) not in self._seen and not isinstance(value, _OPAQUE)

    def _visit(self, path: str, value: Any, depth: int, room: int) -> None:
        entries = value if isinstance(value, (dict, list, tuple)) else getattr(value, "__dict__", ())
        if depth == 0 or len(entries) > room or id(value) in self._seen:
            return
        self._seen.add(id(value))
        if isinstance(value, Synchronized):  # as scripts share a number with persistent workers
            self.found[path] = Namespace(value, {"value": value.value})
        elif isinstance(entries, dict):
            self.add(path, entries, depth, room)
        else:
            self.follow(f"{path}.", dict(enumerate(entries)), depth - 1, room - len(entries))
