"""A callback saves, swaps other weights into the module, saves a second file, and swaps back."""

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

pytestmark = pytest.mark.forks


class Constant(Linear):
    """The sum of all updates does not depend on their order."""

    def training_step(self, batch, batch_idx):
        return self.layer(batch[0]).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01, momentum=0.9)


class SavesAverageToo(ModelCheckpoint):
    def on_train_start(self, trainer, module):
        super().on_train_start(trainer, module)
        self.average = {name: value.clone() for name, value in module.state_dict().items()}

    def on_train_batch_end(self, trainer, module, *args):
        for name, value in module.state_dict().items():
            self.average[name].lerp_(value, 0.1)
        super().on_train_batch_end(trainer, module, *args)

    def _save_checkpoint(self, trainer, filepath):
        module = trainer.lightning_module
        super()._save_checkpoint(trainer, filepath)
        own = {name: value.clone() for name, value in module.state_dict().items()}
        module.load_state_dict(self.average)
        recorded(module)[filepath] = parameters_to_vector(module.parameters()).detach()
        super()._save_checkpoint(trainer, f"{filepath}.average")
        module.load_state_dict(own)


def weights(state):
    return parameters_to_vector(state.values())


@pytest.mark.cases("sum")
@pytest.mark.parametrize(
    ("scheme", "options", "when"),
    [
        pytest.param("downpour", {"reduction": "sum"}, {}, id="sum"),
        pytest.param("downpour, every step", {"reduction": "sum"}, {"every_n_train_steps": 4}, id="within an epoch"),
        pytest.param("downpour", {"reduction": "sum", "wire_dtype": "int4"}, {}, id="int4"),
        pytest.param("downpour", {"reduction": "mean"}, {}, id="mean"),
        pytest.param("elastic", {}, {}, id="gossip"),
    ],
)
def test_the_second_file_has_the_mean_of_the_ranks_averages(tmp_path, scheme, options, when):
    def train(folder, callback):
        torch.manual_seed(0)
        strategy = strategy_of(scheme, timeout=TIMEOUT, load_balancing=False, **options)
        saves = callback(folder := tmp_path / folder, "{step}", save_top_k=-1, save_on_train_epoch_end=True, **when)
        flags = {"max_epochs": 2, "enable_checkpointing": True, "num_sanity_val_steps": 0}
        folder.mkdir()
        return fit(folder, Constant(), strategy, val=DataLoader(regression(4)), callbacks=[saves], **flags)

    ranks = train("both", SavesAverageToo)
    files = sorted((tmp_path / "both").glob("*.ckpt"))
    assert len(files) >= 2
    for file in files:
        saved = weights(torch.load(f"{file}.average")["state_dict"])
        torch.testing.assert_close(saved, torch.stack([rank[str(file)] for rank in ranks]).mean(0))
    if options.get("reduction") == "sum":  # nothing of the swap has reached the server
        [plain, _] = train("plain", ModelCheckpoint)
        torch.testing.assert_close(weights(ranks[0]["state"]), weights(plain["state"]), rtol=0, atol=1e-6)


class ShiftsAfterEpoch(Constant):
    def on_train_epoch_end(self):
        self.layer.bias.data += 100


@pytest.mark.cases("uneven shards")
@pytest.mark.parametrize("rows", [8, 48], ids=["uneven shards", "equal shards"])
def test_a_change_between_the_saves_of_two_hooks_counts_once(tmp_path, rows):
    class Module(ShiftsAfterEpoch):
        has_own_data = True

        def train_dataloader(self):
            return DataLoader(regression(rows if self.global_rank else 48), 4)

    saves = [ModelCheckpoint(tmp_path, "step", every_n_train_steps=4), ModelCheckpoint(tmp_path, "epoch")]
    flags = {"max_epochs": 1, "enable_checkpointing": True, "use_distributed_sampler": False, "limit_val_batches": 0}
    strategy = strategy_of("downpour", reduction="sum", timeout=TIMEOUT, load_balancing=False)
    [first, _] = fit(tmp_path, Module(), strategy, callbacks=saves, **flags)
    assert 90 < first["state"]["layer.bias"] < 100
    assert torch.equal(weights(torch.load(tmp_path / "epoch.ckpt")["state_dict"]), weights(first["state"]))


@pytest.mark.cases("module")
@pytest.mark.parametrize("owner", ["module", "callback"])
def test_a_change_before_the_save_of_another_owner_of_the_same_hook_counts_once(tmp_path, owner):
    def save_and_shift(trainer, module):
        trainer.save_checkpoint(tmp_path / "before.ckpt")
        module.layer.bias.data += 100

    class Module(Constant):
        def on_train_epoch_end(self):
            if owner == "module":
                save_and_shift(self.trainer, self)

    after = LambdaCallback(on_train_epoch_end=lambda trainer, _: trainer.save_checkpoint(tmp_path / "epoch.ckpt"))
    callbacks = [ModelCheckpoint(tmp_path, "epoch")]
    if owner == "callback":
        callbacks = [LambdaCallback(on_train_epoch_end=save_and_shift), after]
    strategy = strategy_of("downpour", reduction="sum", n_pull=1000, timeout=TIMEOUT, load_balancing=False)
    flags = {"max_epochs": 1, "enable_checkpointing": owner == "module", "limit_val_batches": 0}
    [first, _] = fit(tmp_path, Module(), strategy, callbacks=callbacks, **flags)
    assert 90 < first["state"]["layer.bias"] < 100
    assert torch.equal(weights(torch.load(tmp_path / "epoch.ckpt")["state_dict"]), weights(first["state"]))


class PrunesBetweenSaves(Constant):
    def on_train_epoch_end(self):
        self.trainer.save_checkpoint(self.folder / "dense.ckpt")
        self.layer.weight.data[0, 0] = 0
        self.trainer.save_checkpoint(self.folder / "pruned.ckpt")


def test_weights_that_a_hook_leaves_between_two_saves_stay_the_servers(tmp_path):
    (module := PrunesBetweenSaves()).folder = tmp_path
    strategy = strategy_of("downpour", reduction="sum", n_pull=1000, timeout=TIMEOUT, load_balancing=False)
    fit(tmp_path, module, strategy, max_epochs=1, limit_val_batches=0)
    dense, pruned = (torch.load(tmp_path / f"{name}.ckpt")["state_dict"] for name in ("dense", "pruned"))
    dense["layer.weight"][0, 0] = 0
    torch.testing.assert_close(pruned, dense)
