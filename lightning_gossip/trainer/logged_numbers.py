"""Reductions of single numbers, such as logged ones. They travel with a barrier, and need no collective of torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

_DTYPES = (torch.float32, torch.float64, torch.int64)


def as_number(tensor: Tensor, reduce_op: Any) -> float | None:
    """Return the one number in ``tensor``; None if torch has to reduce it."""
    is_plain = type(tensor) is Tensor and tensor.dtype in _DTYPES and tensor.numel() == 1 and not tensor.requires_grad
    return tensor.item() if is_plain and str(reduce_op) in ("mean", "avg", "sum", "min", "max") else None


def reduced(numbers: Sequence[Any], like: Tensor, reduce_op: str) -> Tensor:
    """Return the reduction of ``numbers`` in a tensor like ``like``. A mean of integers is rounded as by Lightning."""
    values = torch.tensor(numbers, dtype=like.dtype, device="cpu")
    result = values.sum() / len(numbers) if reduce_op in ("mean", "avg") else getattr(values, reduce_op)()
    return torch.empty_like(like).copy_(result)
