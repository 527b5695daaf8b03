"""Strategies that earlier releases have pickled, or listed in LightningCLI's ``config.yaml``, keep their settings."""

import copy
import pickle
import pickletools
import shutil
import subprocess
import sys
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
import write_configs
import yaml
from helpers import forked_fit
from helpers.environments import LEAN
from helpers.waiting import LIMIT
from lightning.pytorch.cli import LightningCLI

import lightning_gossip
from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, RankTensorBoardLogger
from lightning_gossip.formats import FORMAT
from lightning_gossip.trainer.registration import STRATEGIES

STORED = Path(__file__).with_name("stored")
VERSIONS = sorted(file.stem.removeprefix("strategies_") for file in STORED.glob("strategies_*"))
DEFAULTS = {
    "earlier": {"overlap": True, "reduction": "sum", "scale": 1, "outer": {"outer_lr": 0.7, "outer_momentum": 0.9}},
    "0.12.0": {"overlap": False, "reduction": "mean", "scale": 1, "outer": {"outer_lr": 0.7, "outer_momentum": 0.5}},
    "0.13.0": {
        "overlap": False,
        "reduction": "mean",
        "scale": "auto",
        "outer": {"outer_lr": 0.4, "outer_momentum": 0.7},
    },
}
DEFAULTS["0.14.0"] = DEFAULTS["0.13.0"]
DEFAULTS["0.15.0"] = DEFAULTS["0.13.0"] | {"peers": "hierarchical"}
CLASSES = [getattr(lightning_gossip, name) for name in STRATEGIES.values()]


def stored(version):
    """Some libraries pickle the Trainer's arguments into their checkpoints."""
    return torch.load(STORED / f"strategies_{version}.ckpt", weights_only=False)["hyper_parameters"]


def has(strategy, **arguments):
    return {name: strategy.hyperparameters[name] for name in arguments} == arguments


@pytest.mark.linux
@pytest.mark.parametrize("version", VERSIONS)
def test_stored_strategies_have_their_arguments_and_the_defaults_of_their_time(version):
    everything = stored(version)
    defaults = DEFAULTS.get(version, DEFAULTS["earlier"])
    for strategy in (*everything["strategies"], *everything.get("connected", ())):
        assert has(strategy, load_balancing=False, evaluate="consensus", timeout=300.0)  # not a hang guard
        assert has(strategy, adaptive_lr_scale=defaults["scale"])
        if isinstance(strategy, DownpourStrategy):
            assert has(strategy, reduction=defaults["reduction"])
        else:
            sends_during_step = has(strategy, period="auto") or strategy.hyperparameters.get("asynchronous", False)
            assert has(strategy, overlap=defaults["overlap"] or sends_during_step)
        assert pickle.loads(pickle.dumps(strategy)).hyperparameters == strategy.hyperparameters
        assert "peers" in defaults or strategy.hyperparameters.get("peers") != "hierarchical"
        if isinstance(strategy, DiLoCoStrategy):
            assert has(strategy, **defaults["outer"])
    for strategy in everything.get("connected", ()):
        assert has(strategy, period=2)
        assert (strategy.num_processes, strategy.launcher is None) == (2, False)
    if version != "0.3.0":  # an earlier program wrote it
        elastic, push, *_ = everything["strategies"]
        assert has(elastic, period=2, peers="WeightedPeers(penalty=2.0)", start_method="fork")
        assert has(elastic, alpha=0.25) if version == "0.1.0" else has(elastic, outer_lr=0.5, outer_momentum=0.0)
        assert has(push, variant="push", peers="ring")


@pytest.mark.cases("0.1.0")
@pytest.mark.forks
@pytest.mark.parametrize("version", VERSIONS)
def test_stored_strategies_train(version, tmp_path):
    for strategy in stored(version)["strategies"]:
        first, second = forked_fit.fit(tmp_path, forked_fit.Linear(), strategy, max_epochs=1)
        torch.testing.assert_close(first["state"], second["state"], rtol=0, atol=0)


@pytest.mark.processes
def test_a_former_module_is_found_before_the_package_is_imported():
    former = b"clightning_gossip.integration.launch.launchers\nReplicaSubprocessLauncher\n."
    subprocess.run(
        [sys.executable, "-c", f"import pickle; pickle.loads({former!r})"], check=True, timeout=LIMIT, env=LEAN
    )


def modules_in(thing):
    names = (value for code, value, _ in pickletools.genops(pickle.dumps(thing, 2)) if code.name == "GLOBAL")
    return {name for name in names if name.startswith("lightning_gossip")}


@pytest.mark.parametrize("method", ["popen", "spawn"])
@pytest.mark.parametrize("kind", CLASSES)
def test_a_pickle_names_no_module_that_may_move(kind, method, tmp_path, as_process):
    strategy, logger = kind(start_method=method), RankTensorBoardLogger(tmp_path)
    pl.Trainer(accelerator="cpu", devices=2, strategy=strategy, logger=logger)
    assert strategy.checkpoint_io is not None
    assert modules_in([strategy, logger]) == {"lightning_gossip.formats.pickles create"}


class Counting(ElasticGossipStrategy):
    made = 0

    def __init__(self, note):
        super().__init__(0.25, period=len(note))
        self.note = note
        Counting.made += 1


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda thing: pickle.loads(pickle.dumps(thing))])
def test_a_subclass_keeps_its_attributes_and_is_not_constructed_again(clone):
    strategy = Counting("abc")
    strategy._last.step, strategy.checkpoints.saved = 7, {"a.ckpt": "0" * 16}
    made = Counting.made
    twin = clone(strategy)
    assert (type(twin), twin.note, twin.step, Counting.made) == (Counting, "abc", 7, made)
    assert has(twin, alpha=0.25, period=3)
    assert twin.checkpoints.saved == strategy.checkpoints.saved


@pytest.mark.parametrize("make", [lambda _: ElasticGossipStrategy(), RankTensorBoardLogger], ids=["strategy", "logger"])
def test_a_pickle_of_a_later_release_is_refused(make, tmp_path, as_process):
    create, arguments, state = make(tmp_path).__reduce__()
    with pytest.raises(ValueError, match=f"The pickled .* has format {FORMAT + 1}, "):
        create(*arguments).__setstate__(state | {"format": FORMAT + 1})


# -- LightningCLI ---------------------------------------------------------------------------------------------------


@pytest.fixture(params=["b0994f0f", "0.12.0", "0.13.0", "0.14.0", "0.15.0"])
def configs(request, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", sys.argv[:1])
    shutil.unpack_archive(STORED / f"configs_{request.param}.zip", tmp_path)
    return tmp_path


def configured(file):
    arguments = ["--config", str(file)]
    return LightningCLI(write_configs.Regression, args=arguments, run=False, save_config_callback=None)


@pytest.mark.linux
@pytest.mark.parametrize("name", write_configs.RUNS)
def test_a_stored_configuration_gives_the_arguments_of_its_run(configs, name):
    config = yaml.safe_load((configs / name / write_configs.VERSION / "config.yaml").read_text())
    (configs / "trainer.yaml").write_text(yaml.safe_dump({"trainer": config["trainer"]}))
    had = torch.load(configs / name / "end.pt")["arguments"]
    if "dealt" in had:
        had["load_balancing"] = bool(had.pop("dealt"))
    assert has(configured(configs / "trainer.yaml").trainer.strategy, **had)


@pytest.mark.forks
@pytest.mark.cases("b0994f0f-diloco-resume", "b0994f0f-downpour-resume")
@pytest.mark.parametrize("resumes", [False, True], ids=["start", "resume"])
@pytest.mark.parametrize("name", write_configs.RUNS)
def test_a_stored_configuration_starts_and_resumes_its_run(configs, name, resumes):
    folder = configs / name
    end = torch.load(folder / "end.pt")["state"]
    resuming = ["--ckpt_path", str(write_configs.VERSION / "checkpoints" / "epoch=0.ckpt")] * resumes
    ended = write_configs.run(folder, "--config", str(write_configs.VERSION / "config.yaml"), *resuming)["state"]
    by_clock = name in ("downpour", "balanced")
    torch.testing.assert_close(ended, end, rtol=0, atol=0.1 if by_clock else 1e-12)


def test_a_new_configuration_and_a_script_have_no_removed_argument(configs):
    (configs / "new.yaml").write_text(
        "trainer: {accelerator: cpu, strategy: {class_path: lightning_gossip.DownpourStrategy}}"
    )
    cli = configured(configs / "new.yaml")
    assert "dealt" not in cli.parser.dump(cli.config, skip_none=False)
    assert has(cli.trainer.strategy, reduction="mean")
    with pytest.raises(TypeError, match="unexpected keyword argument 'dealt'"):
        DownpourStrategy(dealt=None)
