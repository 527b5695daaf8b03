"""A script that restores the position of its sampler or its stream does not lose batches to a second skip."""

import lightning.pytorch as pl
import pytest
import torch
from helpers.failing_fits import at, spike
from helpers.forked_fit import Linear
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, IterableDataset

pytestmark = pytest.mark.forks

SAMPLES, SAVED = 8, 3


class Resumable(IterableDataset):
    """Shuffles with its own generator, and saves the state from which it has drawn the epoch's order."""

    def __init__(self):
        self.generator, self.start = torch.Generator().manual_seed(0), 0

    def __len__(self):
        return SAMPLES

    def __iter__(self):
        self.drawn_from = self.generator.get_state()
        yield from torch.randperm(SAMPLES, generator=self.generator)[self.start :].tolist()

    def state_dict(self):
        return {"generator": self.drawn_from}

    def load_state_dict(self, state):
        self.generator.set_state(state["generator"])
        self.start = state["start"]


class Restoring(Linear):
    def __init__(self):
        super().__init__()
        self.source, self.seen = Resumable(), []

    def training_step(self, batch, batch_idx):
        self.seen += batch.tolist()
        return self.layer.weight.sum()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["position"] = self.source.state_dict() | {"start": self.global_step}

    def on_load_checkpoint(self, checkpoint):
        self.source.load_state_dict(checkpoint["position"])


@pytest.mark.cases("sampler")
@pytest.mark.parametrize("kind", ["sampler", "stream"])
def test_a_resumed_epoch_has_all_remaining_samples(tmp_path, kind):
    def fitting(*faults):
        def body(rank):
            trainer = pl.Trainer(
                accelerator="cpu",
                devices=1,
                strategy=strategy_of("elastic", start_method="popen"),
                callbacks=[*faults, ModelCheckpoint("saved", save_last=True, every_n_train_steps=SAVED)],
                use_distributed_sampler=False,
                max_epochs=1,
                logger=False,
                enable_progress_bar=False,
            )
            model = Restoring()
            data = DataLoader(range(SAMPLES), sampler=model.source) if kind == "sampler" else DataLoader(model.source)
            trainer.fit(model, data, ckpt_path="last")
            return model.seen

        return body

    run_nodes(tmp_path, "a", fitting(at(SAVED + 1, spike)))
    assert run_nodes(tmp_path, "a", fitting()) == [list(Resumable())[SAVED:]], logs_of(tmp_path, 0)
