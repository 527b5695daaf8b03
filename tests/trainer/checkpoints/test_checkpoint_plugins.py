"""A user's own CheckpointIO gets tensors that later exchanges do not change, and no more copies than that needs."""

import os
import select
from pathlib import Path

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded
from helpers.waiting import LIMIT
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import TorchCheckpointIO

from lightning_gossip import ElasticGossipStrategy, LocalSGDStrategy
from lightning_gossip.transport import node_memory

pytestmark = pytest.mark.forks


class ForkingIO(TorchCheckpointIO):
    """Writes the first checkpoint at once, and again from a forked child when training has ended."""

    child = 0

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint, path, storage_options)
        if Path(path).name == "epoch=0.ckpt":
            wait, self.go = os.pipe()
            self.child = os.fork()
            if not self.child:
                try:
                    select.select([wait], [], [], LIMIT)
                    torch.save(checkpoint, f"{path}.late")
                finally:
                    os._exit(0)

    def teardown(self):
        if child := self.child:
            self.child = 0
            os.write(self.go, b"!")
            os.waitpid(child, 0)


@pytest.mark.cases("ElasticGossipStrategy")
@pytest.mark.parametrize("kind", [ElasticGossipStrategy, LocalSGDStrategy])
def test_later_exchanges_do_not_change_a_checkpoint_that_a_forked_child_writes(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(node_memory, "LEAST_BYTES", 1)
    checkpoint = ModelCheckpoint(dirpath=tmp_path, filename="{epoch}", save_top_k=-1)
    strategy = kind(period=1, start_method="fork", checkpoint_io=ForkingIO())
    fit(tmp_path, Linear(), strategy, max_epochs=2, callbacks=[checkpoint], enable_checkpointing=True)
    at_once, late = (torch.load(tmp_path / name)["state_dict"] for name in ("epoch=0.ckpt", "epoch=0.ckpt.late"))
    torch.testing.assert_close(late, at_once, rtol=0, atol=0)


class ComparingIO(TorchCheckpointIO):
    """Records whether the tensors of a checkpoint lie in the memory of the consensus model."""

    module = None

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        if Path(path).name == "model.ckpt":
            held = {copy.data_ptr() for _, copy in self.module.trainer.strategy.running.consensus.swap.copies()}
            recorded(self.module)["is_held"] = {t.data_ptr() in held for t in checkpoint["state_dict"].values()}
        super().save_checkpoint(checkpoint, path, storage_options)


def test_a_plugin_gets_no_further_copy_of_a_model_in_private_memory(tmp_path):
    plugin = ComparingIO()
    plugin.module = Linear()
    strategy = LocalSGDStrategy(period=3, start_method="fork", checkpoint_io=plugin)
    options = {"callbacks": [ModelCheckpoint(tmp_path, "model")], "enable_checkpointing": True}
    assert fit(tmp_path, plugin.module, strategy, max_epochs=1, **options)[0]["is_held"] == {True}
