"""Only ``trainer/internals`` patches Lightning. It wraps each method once, and leaves no patch behind."""

import ast
from contextlib import ExitStack
from pathlib import Path

import pytest
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

import lightning_gossip
from lightning_gossip import DiLoCoStrategy, ElasticGossipStrategy
from lightning_gossip.trainer.internals import patches

PACKAGE = Path(lightning_gossip.__file__).parent
ALLOWED = {"assign", "original", "is_patch"}
"""The names in ``patches`` that replace no method."""


def patching_names(source):
    """Return the names with which a module could apply a patch."""
    used, aliases = set(), {"patches"}
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.module == patches.__name__:
            used.update(alias.name for alias in node.names)
        elif isinstance(node, ast.alias) and node.name.endswith("patches"):
            aliases.add(node.asname or node.name)
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) in aliases:
            used.add(node.attr)
    return used - ALLOWED


def test_only_internals_applies_patches():
    sources = {file: file.read_text() for file in PACKAGE.rglob("*.py") if file.parent.name != "internals"}
    found = {file: patching_names(source) for file, source in sources.items() if "patches" in source}
    assert {file: names for file, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "source",
    [
        "from lightning_gossip.trainer.internals.patches import around as wrap, assign",
        "from lightning_gossip.trainer.internals import patches\npatches.around(closing, loop, 'run', run)",
        "import lightning_gossip.trainer.internals.patches as p\nwrap = p.around",
    ],
)
def test_a_patch_is_found_however_it_is_imported(source):
    assert patching_names(source) == {"around"}


class Loop:
    def run(self):
        return "run"

    def reset(self):
        return "reset"


def test_an_owner_removes_only_its_own_patches():
    loop = Loop()
    with ExitStack() as first, ExitStack() as second:
        patches.around(first, loop, "run", lambda run: run().upper())
        patches.around(second, loop, "reset", lambda reset: reset().upper())
        first.close()
        assert (loop.run(), loop.reset()) == ("run", "RESET")
    assert vars(loop) == {}


def test_methods_that_a_script_sets_before_or_after_a_patch_remain():
    loop = Loop()
    loop.run = print
    with ExitStack() as closing:
        patches.patch(closing, loop, "run", list)
        patches.patch(closing, loop, "reset", list)
        loop.reset = repr
    assert vars(loop) == {"run": print, "reset": repr}


class Measured(Linear):
    def __init__(self):
        super().__init__()
        self.mean = MeanMetric()

    def validation_step(self, batch, batch_idx):
        self.mean.update(batch[1].float())
        self.log("mean", self.mean)


def depth_of(method):
    return 1 + depth_of(method._replaced) if isinstance(method, patches.Patch) else 0


class RecordsPatches(Recorder):
    """Records the depth of every patch that a rank creates, and the patches that are left after ``fit``."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder)
        self.patched, self.seen["depths"] = [], set()
        patch = patches.patch

        def record(*arguments):
            patch(*arguments)
            owner, name, _ = arguments[-3:]
            self.patched.append((owner, name))
            self.seen["depths"].add((f"{type(owner).__name__}.{name}", depth_of(getattr(owner, name))))

        for module in vars(lightning_gossip.trainer.internals).values():
            if getattr(module, "patch", None) is patch:
                monkeypatch.setattr(module, "patch", record)

    def on_fit_end(self, trainer, pl_module):
        self.seen["left"] = [name for owner, name in self.patched if name in vars(owner)]
        super().on_fit_end(trainer, pl_module)


STRATEGIES = {
    "equal steps": lambda: DiLoCoStrategy(period="auto", min_replicas=1, start_method="fork"),
    "uneven shards": lambda: ElasticGossipStrategy(
        asynchronous=True, load_balancing=False, epoch_ends="first", min_replicas=1, start_method="fork"
    ),
    "load balancing": lambda: ElasticGossipStrategy(asynchronous=True, load_balancing=True, start_method="fork"),
}


@pytest.mark.forks
@pytest.mark.cases("uneven shards")
@pytest.mark.parametrize("case", STRATEGIES)
@pytest.mark.filterwarnings("ignore:Checkpoint directory")
def test_a_fit_and_its_resume_wrap_each_method_once_and_restore_it(tmp_path, monkeypatch, case):
    recorder = RecordsPatches(tmp_path, monkeypatch)
    for epochs, path in [(2, None), (3, tmp_path / "steps" / "saved.ckpt")]:
        callbacks = [
            ModelCheckpoint(tmp_path / "steps", "saved", every_n_train_steps=4, enable_version_counter=False),
            ModelCheckpoint(tmp_path / "time", train_time_interval=TIMEOUT),
        ]
        ranks = fit(
            tmp_path, Measured(), STRATEGIES[case](), val=DataLoader(regression(), 8), recorder=recorder,
            callbacks=callbacks, enable_checkpointing=True, logger=CSVLogger(tmp_path), log_every_n_steps=1,
            max_epochs=epochs, max_time=TIMEOUT, reload_dataloaders_every_n_epochs=1, ckpt_path=path,
        )  # fmt: skip
        for rank in ranks:
            assert {("_EvaluationLoop.run", 1), ("Trainer.save_checkpoint", 1)} <= rank["depths"]
            assert {name: depth for name, depth in sorted(rank["depths"]) if depth > 1} == {}
            assert rank["left"] == []


OF_A_DEFAULT_RUN = {
    "Trainer": "save_checkpoint",
    "ElasticGossipStrategy": "optimizer_step",  # with an adaptive optimizer
    "ModelCheckpoint": "_monitor_candidates _save_topk_checkpoint _save_last_checkpoint",
    "_CheckpointConnector": "resume_start",
    "_SignalConnector": "_sigterm_notifier_fn",
    "_FitLoop": "setup_data _load_combined_loader_states on_advance_start on_advance_end on_run_end",
    "_DataLoaderSource": "dataloader",
    "_TrainingEpochLoop": "run _broadcast_sigterm_tensor on_advance_end on_save_checkpoint on_load_checkpoint",
    "_AutomaticOptimization": "run _training_step",
    "_ManualOptimization": "run",
    "_EvaluationLoop": """
        setup_data run on_run_start _on_evaluation_model_eval _on_evaluation_start _evaluation_step on_run_end
    """,
}
"""The patched methods by class. docs/design.md gives the reason for each."""


@pytest.mark.forks
def test_a_default_run_patches_only_the_listed_methods(tmp_path, monkeypatch):
    ranks = fit(
        tmp_path, Measured(), ElasticGossipStrategy(alpha=0.5, start_method="fork"), val=DataLoader(regression(), 8),
        recorder=RecordsPatches(tmp_path, monkeypatch), enable_checkpointing=True, max_epochs=2,
    )  # fmt: skip
    expected = {f"{owner}.{name}" for owner, names in OF_A_DEFAULT_RUN.items() for name in names.split()}
    for rank in ranks:
        assert {name for name, _ in rank["depths"]} == expected
