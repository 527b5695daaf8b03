"""Changes in Lightning and torch that the package would otherwise miss."""

import ast
import hashlib
import inspect
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from helpers import forked_fit
from torch.nn.parallel import DistributedDataParallel

from lightning_gossip import DiLoCoStrategy
from lightning_gossip.trainer.internals import patches
from lightning_gossip.trainer.usage_errors import NOT_IN_REPLICAS

PACKAGE = Path(__file__).parents[1] / "lightning_gossip"
INSTALLED = Path(find_spec("lightning").origin).parent

REPLACED = {
    "callbacks/model_checkpoint.py": {"_should_save_on_exception": "0d204adb"},
    "callbacks/on_exception_checkpoint.py": {"on_exception": "d2c1ee79"},
    "loops/training_epoch_loop.py": {
        "_broadcast_sigterm_tensor": "0a51cdea",
        "_num_ready_batches_reached": "3c70a3af",
        "advance": "1309fd61",
        "on_advance_end": "263c66ee",
    },
    "loops/optimization/automatic.py": {"_training_step": "5ff353f4"},
    "../fabric/utilities/distributed.py": {"reset": "b1a32d25"},
    "trainer/connectors/signal_connector.py": {
        "_sigterm_notifier_fn": "9db84af4",
        "_slurm_sigusr_handler_fn": "fb4ed045",
    },
    "trainer/connectors/checkpoint_connector.py": {"resume_start": "37f19476"},
    "trainer/connectors/logger_connector/logger_connector.py": {"update_train_step_metrics": "31fd50b8"},
    "trainer/trainer.py": {"save_checkpoint": "ac0f2d3c"},
    "strategies/ddp.py": {
        "_configure_launcher": "d5d33da4",
        "setup": "6b973f53",
        "setup_distributed": "73566241",
        "barrier": "67b316cc",
        "broadcast": "bd3308fb",
        "reduce": "b3387d14",
    },
    "strategies/parallel.py": {"all_gather": "9f9dec52", "reduce_boolean_decision": "650f0f75"},
    "strategies/strategy.py": {
        "save_checkpoint": "b8c2ebab",
        "load_checkpoint": "f2efbbc4",
        "remove_checkpoint": "71bc92dc",
        "lightning_module_state_dict": "42e696d7",
    },
    "strategies/launchers/multiprocessing.py": {"launch": "8214cb4c"},
    "strategies/launchers/subprocess_script.py": {"launch": "cf6c69af", "kill": "30ed51bc"},
}
"""Functions of ``lightning.pytorch`` that the package replaces or repeats, with the fingerprints of known versions."""


def fingerprint(source, name):
    """Return a hash of the function ``name``, which ignores its docstring, lines of comments and whitespace."""
    [function] = [node for node in ast.walk(ast.parse(source)) if getattr(node, "name", None) == name]
    statements = function.body[1:] if ast.get_docstring(function) else function.body
    lines = source.splitlines()[statements[0].lineno - 1 : function.end_lineno]
    code = ast.unparse(function.args) + "".join(line for line in lines if not line.lstrip().startswith("#"))
    return hashlib.sha256("".join(code.split()).encode()).hexdigest()[:8]


def nodes_of_package():
    for folder in ("monitoring", "strategies", "trainer"):
        for file in (PACKAGE / folder).rglob("*.py"):
            yield from ast.walk(ast.parse(file.read_text()))


@pytest.mark.parametrize("file", REPLACED)
def test_replaced_functions_have_not_changed_upstream(file):
    source = (INSTALLED / "pytorch" / file).read_text()
    for name, known in REPLACED[file].items():
        assert fingerprint(source, name) in known.split(), (
            f"Lightning has changed `{name}` in {file}. Adapt the package's replacement, and add the new fingerprint."
        )


def test_a_fingerprint_follows_the_code_and_not_its_comments():
    plain = fingerprint("def f(a):\n  b = a\n  return b", "f")
    assert fingerprint('def f(a):\n  """Doc."""\n  b = a\n  # why\n  return b', "f") == plain
    assert fingerprint("def f(a):\n  b = -a\n  return b", "f") != plain
    assert fingerprint("def f(a, c):\n  b = a\n  return b", "f") != plain


def test_every_patched_method_has_a_fingerprint():
    calls = [node for node in nodes_of_package() if isinstance(node, ast.Call)]
    names = [call.args[2] for call in calls if ast.unparse(call.func) in ("patch", "patches.patch")]
    patched = {name.value for name in names if isinstance(name, ast.Constant)}
    assert patched - {name for functions in REPLACED.values() for name in functions} == {"state_dict"}  # torch's


def test_private_attributes_of_other_objects_are_set_with_assign():
    targets = [target for node in nodes_of_package() if isinstance(node, ast.Assign) for target in node.targets]
    attributes = [node for target in targets for node in ast.walk(target) if isinstance(node, ast.Attribute)]
    private = [node for node in attributes if isinstance(node.ctx, ast.Store) and node.attr.startswith("_")]
    assert {ast.unparse(node) for node in private if ast.unparse(node.value) != "self"} == {"patches._replaced"}


def test_assigning_to_a_missing_attribute_raises():
    patches.assign(loop := SimpleNamespace(_kept=0), _kept=1)
    with pytest.raises(AttributeError, match=r"no attribute '_gone'.*version of Lightning"):
        patches.assign(loop, _gone=1)
    assert vars(loop) == {"_kept": 1}


@pytest.mark.forks
def test_replicas_accept_the_arguments_of_the_installed_ddp(tmp_path):
    parameters = inspect.signature(DistributedDataParallel).parameters
    defaults = {name: each.default for name, each in parameters.items() if name not in NOT_IN_REPLICAS}
    strategy = DiLoCoStrategy(period=2, replica_size=2, start_method="fork", **defaults)
    assert strategy._ddp_kwargs == defaults
    ranks = forked_fit.fit(tmp_path, forked_fit.Linear(), strategy, devices=4, max_epochs=1)
    torch.testing.assert_close(ranks[0]["state"], ranks[3]["state"])
