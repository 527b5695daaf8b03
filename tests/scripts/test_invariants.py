"""What holds for every drawn script. ``--soak`` runs all seeds, and ``SCRIPT_SEEDS=1000`` draws further ones."""

import inspect
import os
from itertools import combinations, product

import pytest
import torch
from helpers.on_device import Accelerator, needs_mock_gpu, on_device
from script_bodies import CLASSES, EPOCHS, INTERRUPTED_AT, SPIKE, validations_in
from script_options import ARGUMENTS, FOUND, SEEDS, completed, draw, options_of
from script_runner import resume, run

from lightning_gossip.loops.replicas import LoopOptions


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_every_public_argument_is_drawn(kind):
    public = set(inspect.signature(CLASSES[kind]).parameters) - {"module"}
    if "options" in public:
        public = public - {"options"} | set(LoopOptions.__annotations__)
    assert public == set(ARGUMENTS[kind])
    scripts = [script for script in map(draw, range(SEEDS)) if script.kind == kind]
    assert public - {name for script in scripts for name in script.options} == set()


def test_the_seeds_cover_all_pairs_of_options():
    possible = set()
    for kind in ARGUMENTS:
        for (first, ones), (second, others) in combinations(options_of(kind).items(), 2):
            scripts = (completed(kind, {first: one, second: other}) for one, other in product(ones, others))
            possible.update(*(script.pairs for script in scripts if script.is_possible))
    assert possible - set().union(*(draw(seed).pairs for seed in range(SEEDS))) == set()


def seeds(count, standard, long):
    for seed in range(count):
        yield pytest.param(
            seed, marks=() if seed in standard else pytest.mark.long if seed < long else pytest.mark.soak
        )


@pytest.mark.forks
@pytest.mark.filterwarnings("ignore:This test starts Python")  # a few seeds start their own parameter server
@pytest.mark.parametrize("seed", list(seeds(int(os.environ.get("SCRIPT_SEEDS", SEEDS)), (240, 242, 245), long=24)))
def test_a_script_is_refused_by_name_or_does_what_its_arguments_say(tmp_path, seed):
    check(tmp_path, draw(seed), run)


@pytest.mark.device
@needs_mock_gpu
@pytest.mark.parametrize("seed", list(seeds(50, (), long=8)))
def test_a_script_keeps_the_rules_of_the_mock_gpu(tmp_path, seed):
    # Lightning takes these for the CPU's, and the mock GPU has no autocast
    script = draw(SEEDS - 1 - seed).without("accelerator", "parallel_devices", "precision")
    if script["replica_size"]:  # its ranks must not share the mock GPU, of which there is one
        script = script.without("replicas_per_node")
    check(tmp_path, script, lambda *given: on_device(lambda: run(*given, Accelerator)))


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize("name", FOUND)
def test_a_script_that_has_failed_before(tmp_path, name):
    check(tmp_path, FOUND[name], run)


def check(folder, script, run):
    print(script)
    whole = run(folder / "whole", script.without("interruption"))
    if script.conflicts and whole.errors:
        assert not whole.of("started")
        assert any(name in error for name in script.conflicts for error in whole.errors), whole.errors
        return
    check_training(script, whole)
    check_validations(script, whole.of("validated", 0))
    check_exchanges(script, whole)
    assert [each["others_continued"] for each in whole.of("paused")] == [True] * script.outlasts_timeout
    check_checkpoints(script, whole, folder / "whole" / "a" / "saved")
    if script["interruption"]:
        stopped = run(folder / "parts", script)
        check_resume(script, whole, stopped, resume(folder / "parts", script, run))


def check_training(script, outcome, also_expected=()):
    assert not outcome.errors, [text[-300:] for text in outcome.warnings if "Traceback" in text] + outcome.errors
    ended = outcome.of("ended")
    assert len(ended) == script.replicas * script.replica_size
    # not the loss, which an outer momentum of 0.9 can drive up by overconfidence
    assert min(rank["accuracy"] for rank in ended) > 0.7, [rank["accuracy"] for rank in ended]
    assert script["evaluate"] or all(rank["weights"] == ended[0]["weights"] for rank in ended)
    expected = [*also_expected]
    if script["nan_buffer"] == "later":
        expected.append("contains NaN, and no replica can replace it")
    if script["orthogonalize"] and script["ema"] and script["precision"] == "64-true":
        expected.append("was changed between two steps")  # Lightning swaps the weights through a float32 copy
    if script["load_balancing"]:
        expected += ["A step contains a collective", "`Classifier` has `on_train_batch_end`"]
    if script.is_loop and script["ema"] and script["uneven_shards"] and not script["waits_for_all"]:
        expected += ["its weights were changed after its last step", "it waits at a barrier"]
    if "DiLoCo" not in script.kind and script["outer_momentum"]:
        expected.append("Both momenta are high")
    if script.outlasts_timeout:
        expected.append("rank 2")
    unexpected = [text for text in outcome.warnings if not any(part in text for part in expected)]
    assert not unexpected, unexpected


def check_validations(script, validations):
    assert validations[-1]["epoch"] == EPOCHS - 1
    for epoch in range(EPOCHS):
        found, most = sum(each["epoch"] == epoch for each in validations), validations_in(script, epoch)
        least = min(1, most) if script.ends_epochs_early else most
        assert least <= found <= most, f"{found} validations in epoch {epoch}"


def check_exchanges(script, outcome):
    [first], total = outcome.of("exchanged", 0), sum(rank["count"] for rank in outcome.of("exchanged"))
    # these two exchange in the background, and may take longer to connect than this run takes
    assert total > 0 or script["period"] == "auto" or script["asynchronous"]
    if "Gossip" in script.kind:
        skips = script["probability"] or script["uneven_shards"] or script["three_replicas"]
    else:
        skips = script.is_loop and script["uneven_shards"] and script["ema"] and not script["waits_for_all"]
    if script.is_deterministic and not skips:
        fragments = script["fragments"] or 1
        # a buffer that the first batch fills is copied from rank 0, in place of the first step's exchange
        discarded = script["nan_buffer"] == "later"
        assert -discarded <= first["count"] - first["step"] // (script["period"] or 1) * fragments < fragments


def check_checkpoints(script, outcome, folder):
    validations = outcome.of("validated", 0)
    if script.is_loop:
        saved = {validations[-1]["step"]: torch.load(folder / "checkpoint.pt", "cpu")["module"]["head.weight"]}
    else:
        checkpoints = (torch.load(file, "cpu") for file in folder.glob("epoch*.ckpt"))
        saved = {each["global_step"]: each["state_dict"]["network.head.weight"] for each in checkpoints}
        assert set(saved) == {each["step"] for each in validations}
    for step, weight in () if script["evaluate"] else saved.items():
        validated = next(each["head"] for each in validations if each["step"] == step)
        torch.testing.assert_close(weight, torch.tensor(validated, dtype=weight.dtype))


def check_resume(script, whole, stopped, resumed):
    if not stopped.of("interrupted"):
        pytest.fail(f"the script has ended before its interruption: {stopped.errors}")
    is_rounded = script["precision"] == "64-true"  # Lightning loads the weights before it converts them, as in DDP
    expected = ["has a newer checkpoint", "only loads the checkpoint", *["was changed between two steps"] * is_rounded]
    expected.append("lacks what it has set in `module.losses`. ")
    if any("last-emergency" in file for file in stopped.files):  # it has no replica files
        expected.append("All ranks get one rank's values")
    check_training(script, resumed, expected)
    if script["interruption"] == "exception":
        assert any(SPIKE in text for text in stopped.errors + stopped.warnings), stopped.errors
        # with `val_check_interval` or `check_val_every_n_epoch`, Lightning saves before the end of the epoch
        if script.is_deterministic and not (
            is_rounded or script["val_check_interval"] or script["check_val_every_n_epoch"]
        ):
            assert resumed.of("ended", 0)[0]["weights"] == whole.of("ended", 0)[0]["weights"]
    elif not (script["start_method"] or script["server_optimizer"]):  # these may prefer the regular checkpoint
        assert any("last-emergency" in file or "last-signal" in file for file in stopped.files), stopped.warnings
        for interrupted, started in product(stopped.of("interrupted", 0), resumed.of("started", 0)):
            assert started["step"] >= interrupted["step"]
    check_end(script, whole, stopped, resumed)


def check_end(script, whole, stopped, resumed):
    """A resumed script stops at the same step, and skips no validation but the one that was cut off."""
    validated = {each["epoch"] for outcome in (stopped, resumed) for each in outcome.of("validated", 0)}
    expected = {each["epoch"] for each in whole.of("validated", 0)}
    is_cut_off = script["interruption"] == "in validation"
    if is_cut_off and script["counts_validations"]:  # it was not counted, so the callback waits for one more
        assert len(stopped.of("validated", 0) + resumed.of("validated", 0)) == len(whole.of("validated", 0))
        return
    if script.is_deterministic:
        assert resumed.of("ended", 0)[0]["step"] == whole.of("ended", 0)[0]["step"]
    may_lack = is_cut_off and (script["hooks_need"] or script.ends_epochs_early)
    assert validated | ({INTERRUPTED_AT["in validation"][0]} if may_lack else set()) == expected
