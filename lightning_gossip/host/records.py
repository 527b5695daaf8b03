"""The short form of a record of nested values, which is as long as the number of tensors among them."""

import zlib
from collections import defaultdict
from collections.abc import Iterator
from itertools import accumulate

Record = dict[str, tuple[str, int]]
"""The kind and a hash of each value, by the keys that lead to it, joined by slashes."""


def folded(record: Record) -> Record:
    """Return ``record`` with one entry for each outermost container without tensors, such as a vocabulary.

    The kind of that entry changes if a value in the container is added, removed or converted.
    """
    of_tensors = [place for place, (kind, _) in record.items() if kind.startswith("torch.")]
    with_tensors = {outer for place in of_tensors for outer in _way_to(place)}
    containers: dict[str, Record] = defaultdict(dict)
    for place, described in record.items():
        outermost = next((outer for outer in _way_to(place) if outer not in with_tensors), place)
        containers[outermost][place] = described
    return {place: _described(place, values) for place, values in containers.items()}


def _way_to(place: str) -> Iterator[str]:
    return accumulate(place.split("/"), lambda outer, key: f"{outer}/{key}")


def _described(place: str, values: Record) -> tuple[str, int]:
    if values.keys() == {place}:
        return values[place]
    places = sorted(values)
    kinds = [(inner, values[inner][0]) for inner in places]
    hashes = [values[inner][1] for inner in places]
    return f"container {zlib.crc32(repr(kinds).encode())}", zlib.crc32(repr(hashes).encode())
