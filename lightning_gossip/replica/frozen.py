"""Frozen tensors that a joining process has loaded by itself, so that its donor need not send them."""

from typing import Any

from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_with_path

from lightning_gossip.replica.sharding import is_distributed
from lightning_gossip.replica.tensors import digest

_HELD = "held by the joining process"


class Held:
    """Leaves out of a donor's state the tensors whose name and contents are in a joining process's module."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def hashes(self) -> dict[str, str]:
        """Return the hashes of the tensors that are not trained, by name; on the joining process."""
        return {name: digest(tensor).hex() for name, tensor in self._tensors().items()}

    def without(self, state: dict[str, Any], hashes: dict[str, str]) -> dict[str, Any]:
        """Return ``state`` with a mark for each tensor that has one of these names and hashes; on the donor."""

        def marked(path: Any, value: Any) -> Any:
            held = isinstance(value, Tensor) and _name(path) in hashes and digest(value).hex() == hashes[_name(path)]
            return _HELD if held else value

        return dict(tree_map_with_path(marked, state))

    def completed(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the result of :meth:`without` with copies of this module's tensors in place of the marks."""
        own = self._tensors()

        def filled(path: Any, value: Any) -> Any:
            held = isinstance(value, str) and value == _HELD
            return own[_name(path)].detach().to("cpu", copy=True) if held else value

        return dict(tree_map_with_path(filled, state))

    def prepare(self, state: dict[str, Any]) -> None:
        """Move into the module those parts of a complete ``state`` that its ``load_state_dict`` would refuse."""
        if layers := quantized_layers(self._module):
            for weights in _dicts_with(state, f"{next(iter(layers))}weight"):
                for prefix, layer in layers.items():
                    _load_quantization(layer, prefix, weights)

    def _tensors(self) -> dict[str, Tensor]:
        values = self._module.state_dict(keep_vars=True).items()
        return {k: v for k, v in values if isinstance(v, Tensor) and not (v.requires_grad or is_distributed(v))}


def quantized_layers(module: nn.Module) -> dict[str, nn.Module]:
    """Return bitsandbytes' layers, by the prefix of their keys. They cast their bias to the dtype of their input."""
    return {
        f"{name}." if name else "": layer
        for name, layer in module.named_modules()
        if isinstance(layer, nn.Linear) and (hasattr(layer.weight, "quant_state") or hasattr(layer.weight, "SCB"))
    }


def _load_quantization(layer: Any, prefix: str, weights: dict[str, Any]) -> None:
    """Give a layer the scales of a 4-bit weight and the dtype of its bias."""
    scales = {key: weights.pop(key) for key in list(weights) if key.startswith(f"{prefix}weight.")}
    if scales:
        named = {key.removeprefix(f"{prefix}weight."): value for key, value in scales.items()}
        state = type(layer.weight.quant_state).from_dict(named, layer.weight.device)
        layer.quant_state = layer.weight.quant_state = state
    bias = weights.get(f"{prefix}bias")
    if bias is not None and not layer.bias.requires_grad:
        layer.bias.data = layer.bias.data.to(bias.dtype)


def _dicts_with(state: dict[str, Any], key: str) -> list[dict[str, Any]]:
    def has_key(value: Any) -> bool:
        return isinstance(value, dict) and key in value

    return list(filter(has_key, tree_leaves(state, is_leaf=has_key)))


def _name(path: Any) -> Any:
    return getattr(path[-1], "key", None)
