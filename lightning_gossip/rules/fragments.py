"""Parts of a model that are exchanged at different times (Douillard et al. 2025, arXiv:2501.18512, §3.1)."""

from collections.abc import Mapping, Sequence
from math import prod

from lightning_gossip.rules.outer import Rows

Sizes = Mapping[str, int]
"""Number of elements by the parameters' names, in the model's order."""


def layers_of(sizes: Sizes) -> list[tuple[str, ...]]:
    """Return the parameter names by layer. A layer contains the parameters that one module owns directly."""
    layers: dict[str, list[str]] = {}
    for name in sizes:
        layers.setdefault(name.rpartition(".")[0], []).append(name)
    return [tuple(names) for names in layers.values()]


def strided(sizes: Sizes, parts: int) -> list[tuple[str, ...]]:
    """Assign each layer, in order, to the part with the fewest elements so far; return the names of each part.

    Layers of equal size are assigned to parts 0, 1, …, P − 1, 0, … in turn. Each part then contains layers of all
    depths, which trains better than a part of adjacent layers (§3.1 of the paper). With layers of different sizes, the
    parts and their transfers still have about equal sizes.
    """
    assigned: list[list[str]] = [[] for _ in range(parts)]
    filled = [0] * parts
    for layer in layers_of(sizes):
        part = filled.index(min(filled))
        assigned[part] += layer
        filled[part] += sum(sizes[name] for name in layer)
    return [tuple(names) for names in assigned]


def rows_of(shapes: Mapping[str, Sequence[int]], first: int, end: int, parts: int) -> Rows:
    """Return the rows of the parts from ``first`` to before ``end``, of a model that is cut into equal parts.

    The parts follow the model's order. A row belongs to the part in which it begins, so large tensors are divided.
    """
    total = sum(map(prod, shapes.values()))
    position = 0
    rows = {}
    for name, shape in shapes.items():
        size = prod(shape)
        length = next((length for length in shape if length > 1), 1)
        if size:
            bounds = (-((position - total * part // parts) // (size // length)) for part in (first, end))
            low, high = (min(max(0, bound), length) for bound in bounds)
            if low < high:
                rows[name] = (low, high)
        position += size
    return rows


def due(step: int, period: int, parts: int) -> list[int]:
    """Return the parts whose round is at ``step``: part p has rounds at steps ≡ p · period / P, rounded down."""
    return [part for part in range(parts) if step % period == part * period // parts]
