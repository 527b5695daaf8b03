"""Layers that compute something from their weights on ``eval()``, such as LoRA layers that merge them.

Weights are read and replaced while such layers are in training mode, so that they compute it again afterwards.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager

from torch import nn

from lightning_gossip.replica.tensors import digest, sample


class Modes:
    """The layers of a module that have their own ``train`` or ``eval``, and are in evaluation mode.

    Attributes:
        merged: names of the frozen parameters that these layers change with their mode.
    """

    def __init__(self, module: nn.Module) -> None:
        self.merged: set[str] = set()
        self._module = module
        self._swapping: list[nn.Module] = []

    def find(self) -> None:
        """Find out what the layers change with their mode.

        A layer that changes trainable parameters puts other weights in place, such as its moving average. It stays in
        its mode, so that these weights are averaged.
        """
        self._swapping = []
        merged = set()
        layers = list(_switching([self._module], ()))
        for layer in layers:
            before = {p: digest(sample(p)) for p in layer.parameters()}
            with _in_training([layer]):
                changed = {p for p, value in before.items() if digest(sample(p)) != value}
            if any(p.requires_grad for p in changed):
                self._swapping.append(layer)
                layers += _switching(layer.children(), ())
            else:
                merged |= changed
        self.merged = {name for name, p in self._module.named_parameters() if p in merged}

    def training(self) -> AbstractContextManager[None]:
        """Return a context in which the layers are in training mode."""
        return _in_training(list(_switching([self._module], self._swapping)))


def _switching(layers: Iterable[nn.Module], left_out: Collection[nn.Module]) -> Iterator[nn.Module]:
    """Yield the outermost layers in evaluation mode that have their own ``train`` or ``eval``."""
    for layer in layers:
        methods = type(layer).train, _eval_of(layer)
        # those of torch's wrappers only pass the mode on, and those of its exported graphs raise errors
        has_own = not all(getattr(method, "__module__", "").startswith("torch.") for method in methods)
        if has_own and not layer.training and layer not in left_out:
            yield layer
        else:
            yield from _switching(layer.children(), left_out)


def _eval_of(layer: nn.Module) -> Callable[[nn.Module], object]:
    """Return the layer's ``eval``, or torch's if it has named arguments.

    torch calls only ``train(False)`` on a child, so a child may use the name for something else, as rl4co's do.
    """
    if (own := type(layer).eval) is nn.Module.eval:
        return own
    _, *arguments = inspect.signature(own, annotation_format=Format.FORWARDREF).parameters.values()
    return own if all(each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in arguments) else nn.Module.eval


@contextmanager
def _in_training(layers: Collection[nn.Module]) -> Iterator[None]:
    modes = {part: part.training for layer in layers for part in layer.modules()}
    for layer in layers:
        layer.train()
    try:
        yield
    finally:
        for layer in layers:
            _eval_of(layer)(layer)
        for part, mode in modes.items():  # for example dropout that stays on
            if part.training != mode:
                part.train(mode)
