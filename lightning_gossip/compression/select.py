"""Selects a codec: by the ``wire_dtype`` argument, or by the available bandwidth for ``wire_dtype="auto"``.

``"auto"`` chooses among *levels*. Level 0 is int4, and level m is :class:`.SparseSign` with groups of m values, so a
higher level sends fewer bits. Ranks agree on a codec by exchanging these numbers.
"""

from collections.abc import Sequence
from typing import Any

import torch

from lightning_gossip.arguments import NICKNAMES, check_choice, describe_object
from lightning_gossip.compression.cast import Cast
from lightning_gossip.compression.codec import Codec, check_codec
from lightning_gossip.compression.quantize import Quantize
from lightning_gossip.compression.sparse_sign import SparseSign

WireDtype = torch.dtype | Codec | None
"""A checked ``wire_dtype`` argument. None sends tensors as they are."""

INT8 = Quantize(8)
INT4 = Quantize(4)

CODECS: dict[str, Codec] = {
    "float32": Cast(torch.float32),
    "bfloat16": Cast(torch.bfloat16),
    "float16": Cast(torch.float16),
    "int8": INT8,
    "int4": INT4,
}
"""The codecs that ``wire_dtype`` can name."""

SIGN_LEVELS = (3, 7, 15, 31)
"""Group sizes of sparse sign compression. With groups twice as large, two nodes trained worse than one."""


def check_wire_dtype(name: str, value: Any, takes_codecs: bool = True) -> WireDtype:
    """Return the argument ``value`` as a dtype, None or, if it ``takes_codecs``, a codec.

    Raises:
        ValueError: if it is neither a supported dtype, the name of one, nor a valid codec.
    """
    if takes_codecs and isinstance(value, Codec):
        check_codec(value)
        return value
    if isinstance(value, str):
        meant = NICKNAMES.get(value)
        if meant:
            raise ValueError(f"`{name}` must be a dtype or its name: use {meant!r} instead of {value!r}")
    if value == "auto":
        raise ValueError(
            f"`{name}='auto'` is only for LocalSGD with `period='auto'`, where it adapts to the bandwidth, and for"
            " DiLoCo, where it means 'int4'. Use one of these, or a dtype such as 'int4'."
        )
    dtypes = {each: getattr(torch, each) for each in CODECS}
    check_choice(
        name, value, (None, *dtypes.values(), *dtypes), otherwise="an instance of `Codec`" if takes_codecs else ""
    )
    checked: torch.dtype | None = dtypes.get(value, value)
    return checked


def codec_for(wire_dtype: WireDtype | str) -> Codec | None:
    """Return the codec of a ``wire_dtype`` argument; for ``"auto"``, the one with the largest payload.

    Raises:
        ValueError: if there is none.
    """
    if wire_dtype is None or isinstance(wire_dtype, Codec):
        return wire_dtype
    if wire_dtype == "auto":
        return INT4
    return CODECS[str(check_wire_dtype("wire_dtype", wire_dtype)).removeprefix("torch.")]


def name_of(wire_dtype: WireDtype) -> str | None:
    """Return the text under which a ``wire_dtype`` is logged, and compared between ranks."""
    if isinstance(wire_dtype, Codec):
        feedback = ", with error feedback" if wire_dtype.error_feedback else ""
        return f"{describe_object(wire_dtype)}: {wire_dtype.frame_size} values in {wire_dtype.nbytes()} bytes{feedback}"
    return None if wire_dtype is None else str(wire_dtype).removeprefix("torch.")


# -- the consensus model ----------------------------------------------------------------------------------------------


def consensus_codec(codec: Codec | None) -> Codec | None:
    """Return a codec with a known error bound for the consensus model: ``codec`` if it has one, else int4."""
    return codec if codec is None or codec in CODECS.values() else INT4


def finer_codec(codec: Codec) -> Codec:
    """Return the codec for differences that are too large for ``codec``; ``codec`` itself if there is no other."""
    return INT8 if codec == INT4 else codec


# -- the levels of "auto" ---------------------------------------------------------------------------------------------


def codec_at(level: int) -> Codec:
    """Return the codec of a level."""
    return SparseSign(level) if level else INT4


def level_of(codec: Codec | None) -> int:
    """Return the level of a codec; 0 for all but sparse signs."""
    return codec.m if isinstance(codec, SparseSign) else 0


def bits_sent(level: int, ranks: int) -> float:
    """Return the bits that each of ``ranks`` replicas sends for one weight, in an all-gather or an all-reduce."""
    codec = codec_at(level)
    return (ranks - 1) * codec.bits_per_value * (1 if codec.error_feedback else 2 / ranks)


def sign_levels(ranks: int) -> list[int]:
    """Return the levels that send at most half the bits of int4 among ``ranks`` replicas, in ascending order."""
    return [level for level in SIGN_LEVELS if 0 < 2 * bits_sent(level, ranks) <= bits_sent(0, ranks)]


def level_within(levels: Sequence[int], ranks: int, bits: float) -> int:
    """Return the first of ``levels`` that sends at most ``bits`` for each weight; the last one if none does."""
    return next((level for level in levels if bits_sent(level, ranks) <= bits), levels[-1])
