"""How the ranks make up a replica. By default, each rank holds a whole one."""

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

from torch.optim import Optimizer

from lightning_gossip.checkpointing.references import Reference
from lightning_gossip.checkpointing.trees import Keys
from lightning_gossip.replica.checks.unsupported import sharding_refusal
from lightning_gossip.trainer.internals import hooks
from lightning_gossip.trainer.internals.names import MisconfigurationException
from lightning_gossip.trainer.run_strategy import RunStrategy

Files = tuple[dict[str, Any], dict[str, Any], dict[Keys, Reference]]
"""The contents of a replica file and of the ``.ckpt``, and which tensors of the first are in the second."""


@dataclass
class SingleRank:
    """A replica on one rank. ``replica_size`` and FSDP2 override these methods."""

    strategy: RunStrategy

    def connect(self) -> None:
        """Create the process groups of the replica, before ``configure_model``; a collective."""

    def creating_empty(self) -> AbstractContextManager[None] | None:
        """Return the context of ``init_module(empty_init=True)``; None for Lightning's own."""

    def configuring(self) -> AbstractContextManager[None]:
        """Return the context of ``configure_model``."""
        return nullcontext()

    def setup(self) -> None:
        """Raise ``MisconfigurationException`` if the complete module cannot train in this layout."""
        if self.strategy.synchronizes_layers and not self.strategy.running.ranks:
            raise MisconfigurationException(
                "`Trainer(sync_batchnorm=True)` runs a collective in every layer of every step, which"
                f" {type(self.strategy).__name__} exists to avoid. Leave it off: BatchNorm statistics are averaged"
                " whenever the consensus model is built. With `replica_size`, the ranks of one replica can synchronize"
                " them."
            )
        self._check_shards()

    def wrap(self) -> None:
        """Make ``strategy.model`` ready for training."""
        hooks.offer_no_sync(self.strategy.module, self.strategy.running.closing)

    def _check_shards(self) -> None:
        if why := sharding_refusal(self.strategy.module):
            raise MisconfigurationException(why)


@dataclass
class WholeTensors:
    """Converts checkpoints for a module that is not sharded, which changes nothing. FSDP2 overrides these methods."""

    module: Any

    def for_files(self, replica: dict[str, Any], consensus: dict[str, Any]) -> Files:
        """Return what this rank writes of its own checkpoint and of the consensus model's."""
        return replica, consensus, {}

    def from_file(self, replica: dict[str, Any]) -> dict[str, Any]:
        """Return the checkpoint in this rank's replica file."""
        return replica

    def for_module(self, checkpoint: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return ``checkpoint`` with the weights that this rank loads."""
        return checkpoint

    def for_optimizers(self, checkpoint: Mapping[str, Any], optimizers: list[Optimizer]) -> Mapping[str, Any]:
        """Return ``checkpoint`` with the optimizer states that this rank loads."""
        return checkpoint
