"""The outer step of LocalSGD and DiLoCo on chunks of the outer state.

Each computation takes all tensors of a chunk at once, so that a GPU needs no kernel for each tensor.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_gossip.compression.select import INT8
from lightning_gossip.exchange.outer_state import Cut, FlatOuterState
from lightning_gossip.replica.snapshots.chunks import Batch, Chunks
from lightning_gossip.rules.outer import OuterStep


def new_state(step: OuterStep) -> FlatOuterState:
    """Return an empty outer state for rounds, in float32 or wider.

    Rounds read it by name, because each may carry other rows in another codec. It has the padding of blocks in any
    case: a tensor's hash depends on its alignment, and ranks that have joined or resumed compare theirs.
    """
    return FlatOuterState(step, INT8, is_wide=True)


@dataclass(frozen=True)
class RoundState:
    """Views of the outer state, with the names and shapes of the parameters in one round.

    Attributes:
        velocities: the momentum; empty if the step has none.
    """

    step: OuterStep
    global_parameters: Mapping[str, Tensor]
    velocities: Mapping[str, Tensor]

    @classmethod
    def of(cls, state: FlatOuterState, parameters: Mapping[str, Tensor]) -> RoundState:
        """Return the views that fit ``parameters``, which may be a :class:`Cut`."""
        if not isinstance(parameters, Cut):
            return cls(state.step, state.global_parameters, state.velocities)
        starts = dict(Cut(state.global_parameters, parameters.rows))
        velocities = dict(Cut(state.velocities, parameters.rows))
        return cls(state.step, starts, velocities)

    def descend(
        self,
        step: int,
        averaged: Collection[str],
        chunks: Chunks,
        batch: Batch,
        gradients: Sequence[Tensor],
        moves: Sequence[Tensor] = (),
        scale: float = 1,
    ) -> None:
        """Make the outer step a → a' on a batch of chunks.

        Args:
            step: the step of the round.
            averaged: names of the parameters that continue from their mean, without an outer step.
            gradients: the mean pseudo-gradient; it may be overwritten.
            moves: a' − a is added to these chunks, if there are any.
            scale: factor of the mean.
        """
        for is_averaged in (False, True):
            chosen = [index for index, (name, _) in enumerate(batch) if (name in averaged) == is_averaged]
            if not chosen:
                continue
            rule = OuterStep() if is_averaged else self.step.at(step)
            places = [batch[index] for index in chosen]
            starts = chunks.changed_all(self.global_parameters, places)
            velocities = chunks.changed_all(self.velocities, places) if self.velocities and not is_averaged else []
            mean = cast_like([gradients[index] for index in chosen], starts)
            if scale != 1:
                torch._foreach_mul_(mean, scale)
            _descend(rule, [moves[index] for index in chosen] if moves else [], starts, velocities, mean)


def _descend(
    rule: OuterStep, moves: list[Tensor], starts: list[Tensor], velocities: list[Tensor], mean: list[Tensor]
) -> None:
    """A replica that is narrower than the global parameters moves by the change of their rounded values."""
    if not moves or _dtypes(moves) == _dtypes(starts):
        rule.descend(moves, starts, velocities, mean)
        return
    before = _copies_like(starts, moves)
    rule.descend([], starts, velocities, mean)
    change = _copies_like(starts, moves)
    torch._foreach_sub_(change, before)
    torch._foreach_add_(moves, change)


def cast_like(tensors: list[Tensor], others: Sequence[Tensor]) -> list[Tensor]:
    """Return ``tensors`` in the dtypes of ``others``; copies only if these differ."""
    return tensors if _dtypes(tensors) == _dtypes(others) else _copies_like(tensors, others)


def subtract_into(out: Sequence[Tensor], minuends: Sequence[Tensor], subtrahends: Sequence[Tensor]) -> None:
    """Write the differences to ``out``, which may be the subtrahends. The CPU saves the pass over a temporary copy."""
    if not out[0].is_cpu:
        torch._foreach_copy_(list(out), torch._foreach_sub(list(minuends), list(subtrahends)))
        return
    for minuend, subtrahend, difference in zip(minuends, subtrahends, out, strict=True):
        torch.sub(minuend, subtrahend, out=difference)


def _copies_like(tensors: list[Tensor], others: Sequence[Tensor]) -> list[Tensor]:
    copies = list(map(torch.empty_like, others))
    torch._foreach_copy_(copies, tensors)
    return copies


def _dtypes(tensors: Sequence[Tensor]) -> list[torch.dtype]:
    return [tensor.dtype for tensor in tensors]
