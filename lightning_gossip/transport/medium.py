"""What an all-reduce needs from whatever carries its bytes: links, the memory of a node, or NCCL."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field

from torch import Tensor

from lightning_gossip.transport.pieces import Pipeline


@dataclass(frozen=True, eq=False)
class Transfer:
    """Two payloads (1-D, uint8) that cross between this rank and a partner. Either may be empty.

    Attributes:
        outgoing: what this rank sends.
        incoming: room for what the partner sends, of exactly that size.
        pipeline: is asked for the pieces of ``outgoing``, and told of those of ``incoming``.
    """

    partner: int
    outgoing: Tensor
    incoming: Tensor
    pipeline: Pipeline = field(default_factory=Pipeline)

    @property
    def nbytes(self) -> int:
        """The size of the larger payload, which is the same for both ranks."""
        return max(len(self.outgoing), len(self.incoming))


class Medium(ABC):
    """Carries the bytes of one all-reduce."""

    @abstractmethod
    def buffer(self, nbytes: int) -> Tensor:
        """Return uninitialized memory (1-D, uint8) that :meth:`swap` can send from and receive to."""

    @abstractmethod
    def swap(self, transfers: Sequence[Transfer]) -> None:
        """Make all transfers at once, and wait for them. Two ranks list those between them in the same order."""

    def read(self, transfers: Sequence[Transfer]) -> list[Tensor]:
        """Do what :meth:`swap` does, and return the partners' payloads, which may stay in the partners' memory.

        An outgoing payload must then not change until its partner has sent something else.
        """
        self.swap(transfers)
        return [transfer.incoming for transfer in transfers]
