"""Functions for tensors of any kind: contents, writability in place, and whether a mean exists."""

import hashlib
import io
import math
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, partial

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from lightning_gossip.replica.snapshots.host_copies import overlapped, to_host
from lightning_gossip.rules.mixing import is_finite

_WORDS = 2**15
"""Number of 64-bit words hashed at a time; they and their weights fit into a CPU's cache."""

_BLOCKS = 16
"""Number of such blocks that a device hashes in one call."""

_FLOAT8 = {torch.float8_e4m3fn, torch.float8_e5m2, torch.float8_e4m3fnuz, torch.float8_e5m2fnuz}
_AVERAGED = {torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128} | _FLOAT8
_INTEGERS = {torch.uint8, torch.uint16, torch.uint32, torch.uint64, torch.int8, torch.int16, torch.int32, torch.int64}
_WRITABLE = _AVERAGED | _INTEGERS | {torch.bool}


class Listing(dict[str, Tensor]):
    """Parameters by name. A new listing follows each change of the module, or of which parameters are frozen."""


def is_unchanged(parameters: Mapping[str, Tensor], last: Mapping[str, Tensor] | None) -> bool:
    """Whether ``parameters`` are known to be as they were at the ``last`` look, without reading any of them."""
    return parameters is last and isinstance(parameters, Listing)


def describe(tensor: Tensor) -> str:
    """Return shape, dtype and, unless it is strided, layout of a tensor as text."""
    shape = "nested" if tensor.is_nested else f"shape {tuple(tensor.shape)}"
    layout = "" if tensor.layout is torch.strided else f", {tensor.layout}"
    return f"{shape}, {tensor.dtype}{layout}"


def has_mean(tensor: Tensor) -> bool:
    """Whether a mean of tensors of this dtype can be computed and written back."""
    return tensor.dtype in _AVERAGED


def wide(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype, float32 or wider, in which a mean over tensors of ``dtype`` is computed."""
    return torch.float32 if dtype in _FLOAT8 else torch.promote_types(dtype, torch.float32)


def elements(tensor: Tensor) -> Tensor | None:
    """Return a view of ``tensor`` that contains each element in memory exactly once, for reading and writing.

    For a tensor made by ``expand``, the view has size 1 along the expanded dimensions.

    Returns:
        None if the tensor cannot be written element by element: sparse, quantized and nested tensors, and tensors whose
            elements overlap in another way.
    """
    data = tensor.data
    if not is_plain(data) or data.dtype not in _WRITABLE:
        return None
    for dim, (size, stride) in enumerate(zip(data.shape, data.stride(), strict=True)):
        if size > 1 and stride == 0:
            data = data.narrow(dim, 0, 1)
    needed = 1
    for stride, size in sorted((stride, size) for size, stride in zip(data.shape, data.stride(), strict=True)):
        if size > 1 and stride < needed:
            return None
        needed = max(needed, stride * (size - 1) + needed)
    return data


def elements_of(tensors: Mapping[str, Tensor], names: Iterable[str]) -> dict[str, Tensor]:
    """Return the :func:`elements` of the named tensors, without those that have none."""
    views = {name: elements(tensors[name]) for name in names}
    return {name: view for name, view in views.items() if view is not None}


def flat_view(tensor: Tensor) -> Tensor:
    """Return a 1-D view of a contiguous tensor that can be viewed as another dtype, which needs a stride of 1.

    A tensor of at most one element counts as contiguous with any strides, and ``view(-1)`` keeps them.
    """
    flat = tensor if tensor.ndim == 1 else tensor.view(-1)
    return flat.as_strided(flat.shape, (1,)) if flat.numel() < 2 else flat


def digest(tensor: Tensor) -> bytes:
    """Return an 8-byte hash of kind, shape, dtype and contents, which is equal for tensors that are equal bit for bit.

    It reads the tensor once, at about the speed of memory.
    """
    return digests({"": tensor})[""]


def digests(tensors: Mapping[str, Tensor]) -> dict[str, bytes]:
    """Return the :func:`digest` of each tensor, without a wait for the device after each."""

    def update(name: str, kind: str, summary: Tensor) -> None:
        found[name].update(kind.encode())
        found[name].update(summary.numpy().data)

    found = {name: hashlib.blake2b(describe(tensor).encode(), digest_size=8) for name, tensor in tensors.items()}
    with overlapped():
        for name, tensor in tensors.items():
            for part in _parts(tensor.detach()):
                summary = _summary(flat_view(part.contiguous()).view(torch.uint8))
                to_host(summary, partial(update, name, f"{part.dtype}{tuple(part.shape)}"))
    return {name: hashed.digest() for name, hashed in found.items()}


@torch.no_grad()
def are_finite(tensors: Iterable[Tensor]) -> bool:
    """Whether no element is NaN or infinite; a GPU needs a few kernels and one wait for all of them."""
    floats = [tensor for tensor in tensors if (tensor.is_floating_point() or tensor.is_complex()) and tensor.numel()]
    if not all(is_finite(tensor) for tensor in floats if tensor.is_cpu):
        return False
    found = list[bool]()
    with overlapped():
        for device in {tensor.device for tensor in floats if not tensor.is_cpu}:
            # unlike a sum, the largest magnitude cannot overflow
            largest = torch._foreach_norm([tensor for tensor in floats if tensor.device == device], math.inf)
            to_host(torch.stack(largest), lambda values: found.append(bool(values.isfinite().all())))
    return all(found)


def sample(tensor: Tensor) -> Tensor:
    """Return a copy of up to 256 elements, 1-D, evenly spread; none if the tensor is no ordinary array."""
    return (
        tensor.detach().reshape(-1)[:: sample_stride(tensor)].clone(memory_format=torch.contiguous_format)
        if is_plain(tensor)
        else torch.zeros(0, device="cpu")
    )


def sample_stride(tensor: Tensor) -> int:
    """Return the distance of the elements in a :func:`sample`; odd, so that they rarely lie in one column."""
    return -(-tensor.numel() // 256) | 1


def is_plain(tensor: Tensor) -> bool:
    """Whether a tensor is an ordinary array in memory."""
    strided = tensor.layout is torch.strided and not tensor.is_quantized and not tensor.is_nested
    return strided and not (
        tensor.is_meta or tensor.is_conj() or tensor.is_neg() or is_traceable_wrapper_subclass(tensor)
    )


def _parts(tensor: Tensor) -> Iterator[Tensor]:
    """Yield plain tensors that contain all data of ``tensor``."""
    if tensor.is_meta:  # has no data
        return
    if is_plain(tensor):
        yield tensor
    elif is_traceable_wrapper_subclass(tensor):  # for example of torchao
        names, context = tensor.__tensor_flatten__()
        yield _as_tensor(repr(context).encode())
        for name in names:
            yield from _parts(getattr(tensor, name))
    elif tensor.layout is torch.sparse_coo:
        yield tensor._indices()
        yield tensor._values()
    elif tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        yield from (tensor.crow_indices(), tensor.col_indices(), tensor.values())
    elif tensor.layout in (torch.sparse_csc, torch.sparse_bsc):
        yield from (tensor.ccol_indices(), tensor.row_indices(), tensor.values())
    elif tensor.is_conj() or tensor.is_neg():
        yield tensor.resolve_conj().resolve_neg()
    else:
        file = io.BytesIO()
        torch.save(tensor, file)
        yield _as_tensor(file.getvalue())


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _summary(flat: Tensor) -> Tensor:
    """Return the bytes of ``flat`` (1-D, uint8); for a long one, a weighted sum modulo 2⁶⁴ of each block instead.

    On the host it is a copy: ``numpy()`` on the tensor itself would prevent that it is ever resized.
    """
    words = flat.numel() // 8
    if words < _WORDS or flat.storage_offset() % 8:
        return flat.clone() if flat.is_cpu else flat
    return torch.cat([_sums(flat[: 8 * words].view(torch.int64)).view(torch.uint8), flat[8 * words :]])


def _sums(words: Tensor) -> Tensor:
    """Return the sum of weight · (word + word >> 32) for each block of ``words`` (1-D, int64).

    The shift brings the highest bit down: there, any two changes would cancel, such as signs of float64.
    """
    weights = _weights(words.device)
    if not words.is_cpu:
        whole = len(words) - len(words) % _WORDS
        rows = [*words[:whole].view(-1, _WORDS).split(_BLOCKS), words[None, whole:]]
        return torch.cat([(x >> 32).add_(x).mul_(weights[: x.shape[1]]).sum(dim=1) for x in rows if x.numel()])
    # NumPy computes with these integers three times as fast as torch
    values: np.ndarray = np.from_dlpack(words)
    odd = weights.numpy()
    scratch = np.empty(_WORDS, np.int64)
    found = []
    for start in range(0, len(values), _WORDS):
        block = values[start : start + _WORDS]
        mixed = np.right_shift(block, 32, out=scratch[: len(block)])
        found.append(np.einsum("i,i", np.add(mixed, block, out=mixed), odd[: len(block)]))
    return torch.from_numpy(np.array(found))


@cache
def _weights(device: torch.device) -> Tensor:
    """Return odd numbers, so that the weighted sum changes whenever a single word does."""
    drawn = torch.randint(-(2**62), 2**62, (_WORDS,), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2 * drawn + 1).to(device)
