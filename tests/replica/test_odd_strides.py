"""torch calls a tensor of at most one element contiguous whatever its strides are, but cannot view it as bytes."""

import pytest
import torch
from helpers.forked_fit import Linear, fit, regression
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip.checkpointing import references, transfer
from lightning_gossip.checkpointing.content import record_of
from lightning_gossip.parameter_server.messages import as_bytes
from lightning_gossip.replica.consensus.mean import same
from lightning_gossip.replica.snapshots.chunks import HOST, Chunks, alone_in_storage
from lightning_gossip.replica.tensors import digest
from lightning_gossip.replica.writes.samples import Samples

VIEWS = {
    "one": lambda values: values[-1:, 0],
    "one of a matrix": lambda values: values.T[:1, -1:],
    "expanded": lambda values: values[0, 0].expand(1),
    "empty": lambda values: values[:0, 0],
}
USES = {
    "digest": digest,
    "record": lambda tensor: record_of({"value": tensor}),
    "same": lambda tensor: same(tensor, tensor),
    "reference": lambda tensor: references._bytes(tensor).tolist(),
    "message": lambda tensor: [part.tolist() for part in as_bytes([tensor])],
    "chunk": lambda tensor: Chunks(HOST).read(tensor, slice(0, tensor.numel())).view(torch.uint8).tolist(),
    "file": lambda tensor: tensor.numel() and alone_in_storage(tensor).tolist(),
    "transfer": lambda tensor: transfer._broadcast(tensor, 0, sends=True),
    "trained": lambda tensor: Samples({"value": nn.Parameter(tensor)}).take().tolist(),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.complex128])
def test_the_strides_make_no_difference(monkeypatch, dtype, view, use):
    monkeypatch.setattr(transfer, "broadcast_", lambda chunk, source: None)
    monkeypatch.setattr(transfer, "collective_device", lambda: HOST)
    odd = VIEWS[view](torch.arange(12).view(4, 3).to(dtype))
    assert USES[use](odd) == USES[use](torch.empty(odd.shape, dtype=dtype).copy_(odd))


class Latest(Linear):
    def __init__(self):
        super().__init__()
        self.register_buffer("latest", torch.zeros(1, dtype=torch.float64))
        self.scale = nn.Parameter(torch.ones(4, 3)[-1:, 0])

    def training_step(self, batch, batch_idx):
        self.latest = batch[0][-1:, 0]
        return super().training_step(batch, batch_idx) * self.scale.square().sum()


@pytest.mark.forks
@pytest.mark.cases("elastic-1")
@pytest.mark.parametrize(
    ("name", "replica_size"), [("elastic", 1), ("local sgd", 1), ("diloco", 1), ("downpour", 1), ("local sgd", 2)]
)
def test_a_model_with_such_tensors_trains_validates_and_resumes(tmp_path, name, replica_size):
    options = {"replica_size": replica_size} if replica_size > 1 else {}
    for epochs, path in ((1, None), (2, tmp_path / "saved" / "epoch=0.ckpt")):
        first, *_, last = fit(
            tmp_path, Latest(), strategy_of(name, **options), devices=2 * replica_size,
            val=DataLoader(regression(), 8), callbacks=[ModelCheckpoint(tmp_path / "saved", "{epoch}")],
            enable_checkpointing=True, max_epochs=epochs, ckpt_path=path,
        )  # fmt: skip
        torch.testing.assert_close(first["state"], last["state"])
