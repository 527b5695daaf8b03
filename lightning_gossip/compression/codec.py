"""The interface of all codecs, and the check of a user-defined one."""

import inspect
import math
from abc import ABC, abstractmethod
from annotationlib import Format

import torch
from torch import Tensor

from lightning_gossip.arguments import check_choice, check_integer
from lightning_gossip.compression.generators import encoding, next_generator

_CHUNK = 2**19
"""Number of values that are decoded at a time to find non-finite ones."""


class Codec(ABC):
    """Base class for lossy compression to a fixed size. Pass an instance as ``wire_dtype``.

    Each tensor is flattened, padded with zeros and split into blocks of ``block_size`` values. A subclass implements
    :meth:`nbytes`, :meth:`encode` and :meth:`decode`, which process a batch of independent *frames*, one in each row.
    By default a frame is one block.

    The methods are called from several threads, with tensors on the model's device or on the CPU. They must not keep
    state or modify their input. All ranks must decode a payload to the same bits.

    Attributes:
        block_size: number of values in a block. A block never spans two tensors.
        blocks_per_frame: number of consecutive blocks that are encoded together.
        error_feedback: set this for a codec that drops much of its input, such as top-k. Payloads are then
            all-gathered, and each replica keeps the residual in its weights. If False, payloads are reduce-scattered,
            their mean is encoded again, and the rounding error is discarded.
        needs_anchor: whether gossip encodes the difference to the last consensus model instead of the weights.
        needs_generator: set this for a random codec. :meth:`encode` then also gets the keyword argument ``generator``,
            a ``torch.Generator`` on the device of the values. Its seed depends on torch's seed, the rank, the round
            and the position of the values, so that runs repeat and resume exactly.
    """

    block_size: int = 128
    blocks_per_frame: int = 1
    error_feedback: bool = False
    needs_anchor: bool = True
    needs_generator: bool = False

    @abstractmethod
    def nbytes(self) -> int:
        """Return the size of one encoded frame in bytes."""

    @abstractmethod
    def encode(self, values: Tensor) -> Tensor:
        """Encode ``values`` of shape ``(n, frame_size)``, float32 or float64, to uint8 of shape ``(n, nbytes())``."""

    @abstractmethod
    def decode(self, payload: Tensor) -> Tensor:
        """Decode uint8 of shape ``(n, nbytes())`` to floating-point values of shape ``(n, frame_size)``."""

    # -- sizes --------------------------------------------------------------------------------------------------------

    @property
    def frame_size(self) -> int:
        """Number of values in a frame. A payload may be cut between any two frames."""
        return self.block_size * self.blocks_per_frame

    @property
    def bits_per_value(self) -> float:
        """Average number of bits for each value, including scales and indices."""
        return 8 * self.nbytes() / self.frame_size

    def payload_bytes(self, *numels: int) -> int:
        """Return the size of the payload for tensors with these numbers of elements."""
        blocks = sum(-(-numel // self.block_size) for numel in numels)
        return -(-blocks // self.blocks_per_frame) * self.nbytes()

    # -- the format ---------------------------------------------------------------------------------------------------

    @property
    def format_name(self) -> str:
        """Name of the payload's format. Message headers and checkpoints contain a hash of it."""
        return f"{type(self).__qualname__}({self.blocks_per_frame} x {self.block_size} values in {self.nbytes()} bytes)"

    @property
    def view_dtype(self) -> torch.dtype | None:
        """The dtype as which a payload can be viewed without decoding it; None if there is none."""
        return None

    def applies_to(self, dtype: torch.dtype) -> bool:
        """Return whether tensors of this dtype are encoded. Others are sent as they are."""
        return dtype.is_floating_point and dtype.itemsize > 1

    def round_trip(self, tensor: Tensor) -> Tensor:
        """Return the values that a receiver decodes for ``tensor``, in its shape and in float32 or wider."""
        flat = tensor.detach().flatten().to(torch.promote_types(tensor.dtype, torch.float32))
        values = torch.nn.functional.pad(flat, (0, -len(flat) % self.frame_size)).view(-1, self.frame_size)
        decoded = torch.empty_like(values)
        if len(values):
            self.decode_into(_encoded(self, values), decoded)
        return decoded.view(-1)[: len(flat)].view(tensor.shape)

    # -- defaults that a codec may override for speed -----------------------------------------------------------------

    def encode_into(self, values: Tensor, payload: Tensor, scratch: Tensor) -> None:
        """Write :meth:`encode`'s result to ``payload``. ``scratch`` is like ``values``, and may be overwritten.

        Raises:
            ValueError: if the result does not have the declared size.
        """
        encoded = _encoded(self, values)
        if not isinstance(encoded, Tensor) or encoded.dtype != torch.uint8 or encoded.shape != payload.shape:
            raise ValueError(
                f"`{type(self).__name__}.encode` must return torch.uint8 of shape {tuple(payload.shape)}, one row of"
                f" `nbytes()` bytes for each input row; got {_describe(encoded)}"
            )
        payload.copy_(encoded)

    def decode_into(self, payload: Tensor, values: Tensor) -> None:
        """Write :meth:`decode`'s result to ``values``.

        Raises:
            ValueError: if the result does not have the declared size.
        """
        decoded = self.decode(payload.clone())  # the copy is aligned for views as other dtypes
        if not isinstance(decoded, Tensor) or not decoded.is_floating_point() or decoded.shape != values.shape:
            raise ValueError(
                f"`{type(self).__name__}.decode` must return floating-point values of shape {tuple(values.shape)}, as"
                f" `encode` received them; got {_describe(decoded)}"
            )
        values.copy_(decoded)

    def add_to(self, total: Tensor, payload: Tensor, weight: float, scratch: Tensor) -> None:
        """Add ``weight`` times the decoded ``payload`` to ``total``. ``scratch`` is like it, and may be overwritten."""
        self.decode_into(payload, scratch)
        total.add_(scratch.mul_(weight))  # a fused multiply-add would round differently on different devices

    def is_finite(self, payload: Tensor) -> bool:
        """Return whether all values in ``payload`` are finite."""
        chunks = payload.split(max(1, _CHUNK // self.frame_size))
        return all(bool(self.decode(chunk.clone()).isfinite().all()) for chunk in chunks)


def _encoded(codec: Codec, values: Tensor) -> Tensor:
    extra = {"generator": next_generator(values.device)} if codec.needs_generator else {}
    return codec.encode(values, **extra)


@encoding(())
def check_codec(codec: Codec) -> None:
    """Try a codec on a few frames on the CPU, so that a mistake raises before any rank is started.

    Raises:
        ValueError: if it breaks the contract of :class:`Codec`.
    """
    name = type(codec).__name__
    check_integer(f"{name}.block_size", codec.block_size, low=1)
    check_integer(f"{name}.blocks_per_frame", codec.blocks_per_frame, low=1)
    check_integer(f"{name}.nbytes()", codec.nbytes(), low=1)
    check_choice(f"{name}.error_feedback", codec.error_feedback, (True, False))
    signature = inspect.signature(codec.encode, annotation_format=Format.FORWARDREF)
    if codec.needs_generator and "generator" not in signature.parameters:
        raise ValueError(f"`{name}.needs_generator` is True, so `encode` must take `(values, generator)`")
    generator = torch.Generator().manual_seed(0)
    for frames in (3, 1):
        values = torch.randn(frames, codec.frame_size, generator=generator, dtype=torch.float32, device="cpu")
        payload = values.new_empty(frames, codec.nbytes(), dtype=torch.uint8)
        given = values.clone()
        scratch = torch.empty_like(values)
        codec.encode_into(given, payload, scratch)
        if not torch.equal(given, values):
            raise ValueError(f"`{name}.encode` must not modify its input, which may be a view of the model's weights")
        codec.decode_into(payload, scratch)
    codec.encode_into(values.zero_(), payload, scratch)
    if not codec.is_finite(payload):
        raise ValueError(f"`{name}` turns a block of zeros into NaN or infinity. Check for a division by a scale of 0.")
    codec.encode_into(values.fill_(math.nan), payload, scratch)
    if codec.is_finite(payload):
        raise ValueError(
            f"`{name}` turns a block of NaN into finite values, so a diverged replica would go unnoticed. Let NaN reach"
            " the decoded values, for example through the block's scale."
        )


def _describe(value: object) -> str:
    return f"{value.dtype} of shape {tuple(value.shape)}" if isinstance(value, Tensor) else type(value).__name__
