"""Reductions of single numbers, such as logged ones, which need no collective of torch."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

_DTYPES = (torch.float32, torch.float64, torch.int64)


def is_number(tensor: Tensor, reduce_op: Any) -> bool:
    """Whether ``tensor`` is one number that the functions here can reduce."""
    is_plain = type(tensor) is Tensor and tensor.dtype in _DTYPES and tensor.numel() == 1 and not tensor.requires_grad
    return is_plain and str(reduce_op) in ("mean", "avg", "sum", "min", "max")


def reduced(numbers: Sequence[Any], like: Tensor, reduce_op: str) -> Tensor:
    """Return the reduction of ``numbers`` in a tensor like ``like``. A mean of integers is rounded as by Lightning."""
    values = torch.tensor(numbers, dtype=like.dtype, device="cpu")
    result = values.sum() / len(numbers) if reduce_op in ("mean", "avg") else getattr(values, reduce_op)()
    return torch.empty_like(like).copy_(result)


def reduced_with(own: Tensor, others: Sequence[float], reduce_op: str) -> Tensor:
    """Return the reduction of ``own`` and ``others``, without waiting for the device of ``own``."""
    if reduce_op in ("min", "max"):
        return own.clamp(max=min(others)) if reduce_op == "min" else own.clamp(min=max(others))
    return (own + sum(others)) / (1 if reduce_op == "sum" else 1 + len(others))
