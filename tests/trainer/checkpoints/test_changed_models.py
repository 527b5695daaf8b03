"""With `strict_loading = False`, a model resumes from the checkpoint of one with other layers, as under DDP."""

import copy

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.schemes import strategy_of
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.utils.data import DataLoader

pytestmark = pytest.mark.forks

NAMES = ["ddp", "elastic", "elastic, delay", "local sgd", "diloco", "downpour"]


class Layers(Linear):
    """Each rank creates its further layers with its own seed.

    Args:
        head: the outputs of a trained layer; 0 for none.
        frozen: whether there is a frozen layer.
    """

    def __init__(self, head=0, frozen=False):
        super().__init__()
        self.strict_loading = False
        self.outputs, self.has_frozen = head, frozen
        self.more = nn.ModuleDict()

    def setup(self, stage):
        torch.manual_seed(self.global_rank + 10 * self.outputs)
        if self.outputs:
            self.more["head"] = nn.Linear(3, self.outputs, dtype=torch.float64)
        if self.has_frozen:
            self.more["frozen"] = nn.Linear(3, 1, dtype=torch.float64).requires_grad_(False)
            self.more["frozen"].register_buffer("noise", torch.randn(2))

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) + sum(f(batch[0]).square().mean() for f in self.more.values())

    def configure_optimizers(self):
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], lr=0.05)

    def on_load_checkpoint(self, checkpoint):
        saved = checkpoint["state_dict"]
        if len(saved.get("more.head.bias", ())) != self.outputs:
            checkpoint["optimizer_states"] = []
            if self.outputs:
                checkpoint["state_dict"] = {name: value for name, value in saved.items() if "head" not in name}


class Begins(Recorder):
    def on_train_start(self, trainer, module):
        self.seen["begun"] = {name: value.clone() for name, value in module.state_dict().items()}

    def on_test_start(self, trainer, module):
        self.on_train_start(trainer, module)
        self.on_fit_end(trainer, module)


def strategy(name, **options):
    return DDPStrategy(start_method="fork") if name == "ddp" else strategy_of(name, **options)


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_gossip.trainer.checkpoints.saving.rank_zero_warn", (tmp_path / "warned").write_text)

    def run(name, module, ckpt_path=None, devices=2, **options):
        saver = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
        arguments = {"max_epochs": 2 if ckpt_path else 1, "enable_checkpointing": True, "ckpt_path": ckpt_path}
        arguments |= {"train": DataLoader(regression(28 * devices), 4), "devices": devices}  # it ends within a round
        records = Begins(tmp_path)
        return fit(tmp_path, module, strategy(name, **options), recorder=records, callbacks=[saver], **arguments)

    return run


def of_rank_zero(**layers):
    module = Layers(**layers)
    module.setup("fit")
    return {name: value for name, value in module.state_dict().items() if name.startswith("more")}


def assert_has(state, expected):
    torch.testing.assert_close({name: state[name] for name in expected}, expected, rtol=0, atol=0)


@pytest.mark.cases("local sgd")
@pytest.mark.parametrize("name", NAMES)
def test_a_new_frozen_layer_is_that_of_rank_zero_and_the_replicas_continue(tmp_path, train, name):
    train(name, Layers())
    unchanged = train(name, Layers(), tmp_path / "epoch=0.ckpt")
    for seen, own in zip(train(name, Layers(frozen=True), tmp_path / "epoch=0.ckpt"), unchanged, strict=True):
        assert_has(seen["begun"], own["begun"] | of_rank_zero(frozen=True))
    assert not (tmp_path / "warned").exists()


@pytest.mark.long
@pytest.mark.parametrize("options", [{"replica_size": 2}, {"min_replicas": 2}], ids=str)
def test_a_new_frozen_layer_reaches_all_ranks_with_other_options(tmp_path, train, options):
    train("local sgd", Layers(), devices=4, **options)
    for seen in train("local sgd", Layers(frozen=True), tmp_path / "epoch=0.ckpt", devices=4, **options):
        assert_has(seen["begun"], of_rank_zero(frozen=True))


@pytest.mark.long
@pytest.mark.parametrize("name", ["ddp", "elastic"])
def test_a_test_of_a_checkpoint_gets_the_new_layer_of_rank_zero(tmp_path, train, name):
    train(name, Layers())
    options = {"logger": False, "enable_progress_bar": False, "callbacks": [Begins(tmp_path)]}
    trainer = Trainer(accelerator="cpu", devices=2, strategy=strategy(name), default_root_dir=tmp_path, **options)
    trainer.test(Layers(frozen=True), DataLoader(regression(), 4), tmp_path / "epoch=0.ckpt", verbose=False)
    assert_has(torch.load(tmp_path / "rank_1.pt")["begun"], of_rank_zero(frozen=True))


@pytest.mark.cases("diloco-removed", "downpour-added")
@pytest.mark.parametrize(("before", "after"), [(2, 0), (0, 2), (2, 3)], ids=["removed", "added", "resized"])
@pytest.mark.parametrize("name", NAMES)
def test_with_another_head_all_ranks_start_from_the_consensus_model(tmp_path, train, name, before, after):
    train(name, Layers(before))
    saved = torch.load(tmp_path / "epoch=0.ckpt")["state_dict"]
    expected = {name: value for name, value in saved.items() if "head" not in name} | of_rank_zero(head=after)
    for seen in train(name, Layers(after), tmp_path / "epoch=0.ckpt"):
        assert_has(seen["begun"], expected)
        assert not any(torch.equal(seen["state"][name], value) for name, value in expected.items())
    if name != "ddp":
        warning = (tmp_path / "warned").read_text()
        assert warning.startswith("Resuming all ranks from the consensus model")
        assert "`more.head.weight` was added, removed or resized" in warning


class Fails(Layers):
    def on_train_batch_start(self, batch, batch_idx):
        if batch_idx == 5:
            raise ZeroDivisionError


@pytest.mark.long
@pytest.mark.parametrize("name", ["diloco", "outer step", "downpour, outer step"])
def test_an_emergency_checkpoint_resumes_without_its_head(tmp_path, train, name):
    with pytest.raises(Exception, match="ZeroDivisionError"):
        train(name, Fails(head=2))
    [path] = tmp_path.glob("*.ckpt")
    saved = torch.load(path)["state_dict"]
    for seen in train(name, Layers(), path):
        assert_has(saved, seen["begun"])


class SavesOnlyItsLayer(Layers):
    def training_step(self, batch, batch_idx):
        return Linear.training_step(self, batch, batch_idx)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {name: value for name, value in checkpoint["state_dict"].items() if "layer" in name}

    def on_load_checkpoint(self, checkpoint):
        pass


@pytest.mark.long
@pytest.mark.parametrize("name", ["elastic", "diloco"])
def test_a_module_that_saves_only_some_of_its_layers_resumes_its_replicas(tmp_path, train, name):
    train(name, SavesOnlyItsLayer(head=2, frozen=True))
    train(name, SavesOnlyItsLayer(head=2, frozen=True), tmp_path / "epoch=0.ckpt")
    assert not (tmp_path / "warned").exists()


class MakesATeacher(Layers):
    def on_fit_start(self):
        self.teacher = copy.deepcopy(self.layer).requires_grad_(False)


@pytest.mark.long
def test_a_frozen_layer_that_is_created_after_the_loading_leaves_the_replicas_in_use(tmp_path, train):
    train("diloco", MakesATeacher())
    train("diloco", MakesATeacher(), tmp_path / "epoch=0.ckpt")
    assert not (tmp_path / "warned").exists()
