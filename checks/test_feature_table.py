"""Check the table in docs/differences.md: each row names its tests, and they exist."""

import ast
import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1] / "tests"
PAGE = TESTS.parent / "docs" / "differences.md"

FEATURES = "strategies/test_features.py"
STRATEGIES = "strategies/test_strategies.py"
COUNTING = "trainer/epochs/test_counting_ranks.py"
LAUNCH = "trainer/launch/test_launch.py"
SHOWN: dict[str, list[tuple[str, str]]] = {
    "`accumulate_grad_batches`, gradient clipping": [
        (STRATEGIES, "test_a_fit_equals_its_replay"),
        (FEATURES, "test_gradient_clipping"),
    ],
    "`precision` 32-true": [(FEATURES, "test_precision")],
    "several optimizers, manual optimization": [
        (STRATEGIES, "test_manual_optimization_counts_one_step_per_batch_and_exchanges_both_networks")
    ],
    "schedulers by step and by epoch": [(FEATURES, "test_learning_rate_schedulers")],
    "`EarlyStopping`, `ModelCheckpoint(monitor=…)`": [
        (FEATURES, "test_early_stopping_of_ranks_that_disagree_is_one_decision"),
        (
            "trainer/checkpoints/test_checkpoint.py",
            "test_ranks_that_disagree_on_a_metric_make_one_decision_and_one_file",
        ),
    ],
    "`trainer.model.no_sync()`": [("trainer/test_ddp_habits.py", "test_no_sync_does_not_change_the_result")],
    "`self.log` with and without `sync_dist`": [
        (FEATURES, "test_metrics_with_and_without_sync"),
        (FEATURES, "test_a_rank_that_is_slow_is_waited_for_where_torchmetrics_pool"),
    ],
    "`StochasticWeightAveraging`": [
        (FEATURES, "test_stochastic_weight_averaging"),
        (FEATURES, "test_the_mean_of_averaged_weights_is_validated"),
    ],
    "`BackboneFinetuning`": [
        (FEATURES, "test_parameters_that_unfreeze_begin_to_travel"),
        (STRATEGIES, "test_frozen_tied_and_unused_parameters"),
    ],
    "`configure_model`, modules compiled": [
        (STRATEGIES, "test_all_ranks_start_from_rank_zeros_parameters"),
        (FEATURES, "test_compiled_modules"),
    ],
    "IterableDataset, DataModules, your own samplers": [
        (FEATURES, "test_a_sampler_of_ones_own_is_not_sharded"),
        (FEATURES, "test_unequal_batch_counts"),
    ],
    "different or unknown numbers of batches": [
        (COUNTING, "test_all_at_once_on_three_ranks"),
        (COUNTING, "test_a_rank_without_batches_is_done"),
    ],
    "`limit_*_batches`": [
        (FEATURES, "test_limits"),
        (COUNTING, "test_validations_within_an_epoch"),
    ],
    "`training_step` that returns None": [(FEATURES, "test_training_step_may_return_none_on_one_rank")],
    "`trainer.should_stop` on one rank": [(FEATURES, "test_should_stop_on_one_rank_ends_all")],
    "`validate`, `test`, `predict`": [
        (FEATURES, "test_validate_test_and_predict_alone_and_after_fit"),
        (LAUNCH, "test_gossip_starts_the_program_again_and_fits_twice"),
    ],
    "profilers, LightningCLI": [
        (FEATURES, "test_profilers"),
        (FEATURES, "test_lightning_cli_with_a_yaml_file"),
        (FEATURES, "test_learning_rate_finder"),
        (FEATURES, "test_on_exception_checkpoint"),
    ],
    "`popen`, `spawn`, `fork`, `forkserver`": [
        (LAUNCH, "test_gossip_starts_the_program_again_and_fits_twice"),
        (LAUNCH, "test_gossip_spawn_fits_and_tests"),
        (LAUNCH, "test_torchrun_with_two_nodes_of_two_processes"),
        (STRATEGIES, "test_registered_names_that_fork_fit_and_test"),
        ("trainer/launch/test_own_parameters.py", "test_ranks_train_parameters_of_their_own"),
    ],
    "`max_time`, `train_time_interval`": [
        (FEATURES, "test_max_time"),
        ("trainer/load_balancing/test_ordinary_programs.py", "test_all_ranks_save_and_validate_by_the_clock"),
    ],
    "SLURM through": [("examples/test_slurm.py", "test_nodes_may_have_different_numbers_of_tasks")],
    "SLURM's signal": [
        ("trainer/checkpoints/test_signals.py", "test_ranks_save_at_the_end_of_one_step_and_requeue_once")
    ],
    "several Trainers in a script": [
        ("trainer/failover/test_second_trainer.py", "test_a_lost_rank_of_a_later_trainer_is_noticed_at_once"),
        ("parameter_server/test_sources_on_path.py", "test_downpour_from_a_job_that_ships_its_sources"),
    ],
}
"""The tests of each row of the table, by the start of the row."""


def rows() -> list[str]:
    _, _, table = PAGE.read_text().partition("| feature | notes |\n")
    lines = table.split("\n\n")[0].splitlines()[1:]
    return [re.split(r"(?<!\\)\|", line)[1].strip() for line in lines if "not tested" not in line]


def test_every_row_names_its_tests() -> None:
    beginnings = {row: [begin for begin in SHOWN if row.startswith(begin)] for row in rows()}
    assert all(len(found) == 1 for found in beginnings.values()), beginnings
    assert len(beginnings) == len(SHOWN), "the page has no row for an entry of SHOWN"


@pytest.mark.parametrize("row", SHOWN)
def test_the_named_tests_exist(row: str) -> None:
    for file, name in SHOWN[row]:
        tree = ast.parse((TESTS / file).read_text())
        assert name in {node.name for node in tree.body if isinstance(node, ast.FunctionDef)}, file
