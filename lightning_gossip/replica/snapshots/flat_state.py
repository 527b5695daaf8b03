"""State with a value for each exchanged parameter, which lies as the parameters do in a snapshot.

A round computes with ranges of a few flat tensors, however many parameters there are. Checkpoints and the consensus
model read the same memory by name.
"""

from collections.abc import Collection, Iterator, Mapping
from functools import reduce

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.replica.snapshots.chunks import HOST, alone_in_storage, copies_on, copy_all, empty_on
from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.snapshots.segments import FlatValues


class FlatState(Mapping[str, Tensor]):
    """Contiguous tensors by name, which are views of flat values.

    Tensors that are added later have memory of their own, until :meth:`flat` is asked for a layout that has them. A
    shallow copy is not affected by later calls on the original.

    Args:
        codec: the codec of the snapshots, which decides the padding.
        home: where the state is kept.
    """

    def __init__(self, codec: Codec | None, home: torch.device = HOST) -> None:
        self._codec = codec
        self._home = home
        self._tensors: Mapping[str, Tensor] = {}
        self._layout = FlatLayout({})
        self._flat = FlatValues({})
        self._apart = frozenset[str]()  # the tensors that are no views of `_flat`

    def __getitem__(self, name: str) -> Tensor:
        return self._tensors[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._tensors)

    def __len__(self) -> int:
        return len(self._tensors)

    def add_zeros(self, like: Mapping[str, Tensor]) -> None:
        """Add zeros with the names, shapes and dtypes of these tensors, in place of earlier values."""
        if not self._tensors:
            self._layout = FlatLayout(like, self._codec)
            self._flat, self._tensors = self._allocate(self._layout, like)
            return
        with torch.inference_mode(False):  # they outlive a validation
            zeros = {name: empty_on(self._home, tensor.shape, tensor.dtype).zero_() for name, tensor in like.items()}
        self._tensors = {**self._tensors, **zeros}
        self._apart = self._apart.union(like)

    @overlapped()
    def add_copies(self, tensors: Mapping[str, Tensor]) -> None:
        """Add copies of these tensors, in place of earlier values."""
        self.add_zeros(tensors)
        copy_all({name: self._tensors[name] for name in tensors}, tensors)

    def flat(self, layout: FlatLayout, ignored: Collection[str] = ()) -> FlatValues:
        """Return the values in ``layout``; they are moved if they lie in another one.

        Args:
            layout: a layout of some or all of the tensors.
            ignored: names in the layout whose places the caller does not use.
        """
        missing = self._apart.intersection(layout.shapes).difference(ignored) if self._apart else ()
        if missing or layout.fingerprint != self._layout.fingerprint:
            self._move(layout, ignored)
        return self._flat

    def keep_on(self, device: torch.device) -> None:
        """Keep the state in the memory of ``device`` from now on."""
        self._home = device
        self._move(self._layout, self._apart)

    @overlapped()
    def _move(self, layout: FlatLayout, ignored: Collection[str]) -> None:
        inside = {name: t for name, t in self._tensors.items() if name in layout.shapes and name not in ignored}
        outside = {name: t for name, t in self._tensors.items() if name not in inside}
        flat, views = self._allocate(layout, inside)
        copy_all(views, inside)
        with torch.inference_mode(False):
            copies = copies_on(self._home, outside)  # as views, they would keep the old memory
        self._tensors = {**self._tensors, **views, **copies}
        self._layout = layout
        self._flat = flat
        self._apart = frozenset(outside)

    @torch.inference_mode(False)
    def _allocate(self, layout: FlatLayout, like: Mapping[str, Tensor]) -> tuple[FlatValues, dict[str, Tensor]]:
        """Return zeros in ``layout``, and views of them for the tensors ``like``."""
        by_dtype = {}
        for segment in layout.segments:
            # the state keeps its precision if `module.half()` has changed that of the parameters
            dtypes = {like[name].dtype for name in segment.names if name in like}
            dtype = reduce(torch.promote_types, dtypes or {segment.dtype})
            by_dtype[segment.dtype] = empty_on(self._home, [segment.padded_numel], dtype).zero_()
        flat = FlatValues(by_dtype)
        views = layout.by_name(flat)
        return flat, {name: views[name] for name in like}


def separate(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return views of flat values of which a file holds only the elements; those on a device as they are."""
    return {name: _separate(tensor) if tensor.is_cpu else tensor for name, tensor in tensors.items()}


def _separate(tensor: Tensor) -> Tensor:
    return alone_in_storage(tensor) if tensor.numel() else tensor.clone()
