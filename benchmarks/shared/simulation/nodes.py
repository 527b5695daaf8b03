"""What a simulated node does by itself: optimizer steps and orthogonalization."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.functional import pad
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from lightning_gossip.rules import adaptive_lr, orthogonal

Batch = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class Replica:
    """A model, and how it is trained.

    Attributes:
        model: the network. Only parameters that require a gradient are exchanged.
        loss: computes the model's mean loss on a batch.
        schedulers: one learning rate scheduler for each optimizer.
        clip: the limit of the gradient's norm, if any.
    """

    model: nn.Module
    loss: Callable[[Batch], Tensor]
    schedulers: list[LRScheduler]
    clip: float | None = None

    def step(self, batch: Batch, scale: float = 1.0, is_default: bool = False) -> float:
        """Train on a batch with the default factor or a given one, and return the loss."""
        loss = self.loss(batch)
        loss.backward()
        if self.clip is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.clip, foreach=True)
        for scheduler in self.schedulers:
            _scaled_step(scheduler.optimizer, scale, is_default)
            scheduler.step()
        self.model.zero_grad()
        return loss.item()


def _scaled_step(optimizer: Optimizer, scale: float, is_default: bool) -> None:
    groups = optimizer.param_groups
    if scale != 1:
        powers_of = adaptive_lr.default_powers if is_default else adaptive_lr.given_powers
        optimizer.param_groups = [
            group | adaptive_lr.scaled_settings(group, scale, powers_of(optimizer, group)) for group in groups
        ]
    optimizer.step()
    optimizer.param_groups = groups


@dataclass(frozen=True)
class Orthogonalization:
    """The settings of ``orthogonalize``.

    Attributes:
        gain: the factor η.
        warmup: steps over which the rule is blended in.
        interval: steps between two orthogonalizations.
        parameters: returns the parameters of a model to whose matrices the rule applies.
    """

    gain: float
    warmup: int
    interval: int
    parameters: Callable[[nn.Module], Iterable[Tensor]]


class Node:
    """The weights of a replica.

    Attributes:
        weights: all trained parameters in one vector, of which the model has views. Each starts a new block.
    """

    def __init__(self, model: nn.Module, block_size: int) -> None:
        self.model = model
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        padded = [pad(p.detach().flatten(), (0, -p.numel() % block_size)) for p in self._parameters]
        self._sizes = [len(values) for values in padded]
        self.weights = torch.cat(padded)
        for parameter, view in self.views(self.weights).items():
            parameter.data = view
        self._origin = self.weights.clone()  # the weights minus the updates since the last orthogonalization
        self._damping: dict[tuple[Tensor, int], Tensor] = {}

    @property
    def nbytes(self) -> int:
        """The size of the trained parameters, without padding."""
        return sum(p.nbytes for p in self._parameters)

    def views(self, vector: Tensor) -> dict[Tensor, Tensor]:
        """Return each parameter's part of a vector that is laid out like ``weights``."""
        parts = zip(self._parameters, vector.split(self._sizes), strict=True)
        return {p: part[: p.numel()].view_as(p) for p, part in parts}

    @torch.no_grad()
    def orthogonalize(self, rule: Orthogonalization, step: int) -> None:
        """Apply the rule to the updates since the last call."""
        origins = self.views(self._origin)
        for p in filter(orthogonal.is_matrix, rule.parameters(self.model)):
            for index, block in enumerate(orthogonal.blocks(p.shape)):
                update = p[block] - origins[p][block]
                state = self._damping.setdefault((p, index), orthogonal.initial_damping(update))
                change = orthogonal.correction(update, rule.gain, step, rule.warmup)
                p[block].add_(orthogonal.damp(change, update, state))
        self._origin.copy_(self.weights)

    def move(self, change: Tensor) -> None:
        """Apply the result of an exchange, which does not count as an update."""
        self.weights += change
        self._origin += change
