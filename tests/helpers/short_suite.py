"""The cases of `make test`: the cheap ones, and those in `KINDS`."""

import json
from functools import cache
from pathlib import Path

import pytest

KINDS = {
    "replay of ElasticGossipStrategy": {
        "strategies/test_strategies.py": ["test_a_fit_equals_its_replay[1-None]"],
        "strategies/test_extensions.py": ["test_gossip_on_a_torus_equals_its_replay[decay on a square]"],
        "exchange/gossip/test_update_rules.py": [
            "test_rules_equal_their_replay[links-elastic-adamw]",
            "test_a_narrow_wire_equals_its_replay[shared memory-elastic-4 bits]",
        ],
        "rules/test_mixing_laws.py": ["test_elastic_gossip_applies_the_laplacian_and_keeps_the_mean"],
        "exchange/gossip/test_outer_gossip.py": ["test_a_narrow_wire_equals_its_replay[2-4 bits]"],
        "exchange/asynchronous/test_asynchronous.py": ["test_replicas_equal_the_replay_of_their_records[elastic-sgd]"],
    },
    "replay of GossipStrategy": {
        "exchange/test_orthogonal_fits.py": ["test_a_fit_equals_the_replay_and_resumes_exactly[pull]"],
        "exchange/gossip/test_update_rules.py": [
            "test_rules_equal_their_replay[shared memory-pull-adam]",
            "test_rules_equal_their_replay[shared memory-push-sgd-weight-decay]",
        ],
        "rules/test_mixing_laws.py": ["test_gossiping_sgd_stays_within_the_range_of_the_replicas[pull]"],
    },
    "replay of LocalSGDStrategy": {
        "exchange/test_orthogonal_fits.py": ["test_a_fit_equals_the_replay_and_resumes_exactly[local sgd]"],
    },
    "replay of DiLoCoStrategy": {
        "strategies/test_extensions.py": ["test_top_k_with_error_feedback_equals_its_replay[diloco]"],
        "exchange/rounds/test_all_reduced_rounds.py": [
            "test_rounds_equal_a_replay_with_torchs_own_outer_optimizer[DiLoCo-7-1]"
        ],
    },
    "replay of DownpourStrategy": {
        "parameter_server/test_downpour.py": [
            "test_a_single_worker_that_exchanges_at_every_step_equals_plain_sgd",
            "test_after_fit_all_workers_have_the_sum_of_all_updates[two shards]",
        ],
        "parameter_server/test_downpour_rule.py": [
            "test_workers_and_shards_equal_an_independent_replay[2-3-sum]",
            "test_workers_and_shards_equal_an_independent_replay[2-3-mean]",
            "test_late_replies_lose_and_repeat_no_update[5]",
        ],
        "parameter_server/test_mean_of_workers.py": ["test_the_steps_of_all_workers_weigh_the_same[slow link]"],
        "parameter_server/test_compressed.py": [
            "test_workers_and_shards_equal_the_replay[mean-int4]",
            "test_they_equal_the_replay_across_broken_connections[duplex-answer lost]",
        ],
        "parameter_server/test_server_state.py": ["test_server_optimizers_equal_their_replay[momentum]"],
    },
    "resume of ElasticGossipStrategy": {
        "strategies/test_contract.py": [
            "test_no_update_is_lost_also_not_by_a_copy_or_a_resume[elastic, period]",
            "test_no_update_is_lost_also_not_by_a_copy_or_a_resume[asynchronous]",
        ],
        "trainer/checkpoints/test_checkpoint.py": [
            "test_the_checkpoint_holds_the_mean_and_the_replica_files_the_replicas"
        ],
    },
    "resume of GossipStrategy": {
        "strategies/test_contract.py": ["test_no_update_is_lost_also_not_by_a_copy_or_a_resume[pull, period]"],
    },
    "resume of LocalSGDStrategy": {
        "strategies/test_contract.py": ["test_no_update_is_lost_also_not_by_a_copy_or_a_resume[local sgd, auto]"],
    },
    "resume of DiLoCoStrategy": {
        "strategies/test_contract.py": ["test_no_update_is_lost_also_not_by_a_copy_or_a_resume[diloco]"],
    },
    "resume of DownpourStrategy": {
        "strategies/test_contract.py": ["test_no_update_is_lost_also_not_by_a_copy_or_a_resume[downpour]"],
        "parameter_server/test_downpour.py": ["test_a_resume_restores_the_servers_optimizer"],
        "parameter_server/test_server_state.py": ["test_a_resumed_run_equals_an_uninterrupted_one[adam-3]"],
    },
    "per-rank logs": {
        "monitoring/test_monitor.py": [
            "test_every_rank_logs_its_own_values_without_extra_messages[False]",
            "test_values_are_logged_at_the_same_steps_as_lightnings_metrics",
            "test_a_parameter_servers_counts_are_logged_under_its_own_tags",
        ],
        "monitoring/test_shipping.py": ["test_rank_0s_folder_has_each_scalar_of_every_node_once[own disks-None]"],
        "monitoring/test_loggers_written.py": ["test_fit_and_test_of_a_trainer_share_the_folder"],
    },
    "the Iris example": {"compatibility/test_example_programs.py": ["test_an_example_trains[local-sgd-3]"]},
    "the MNIST example": {"examples/test_examples.py": ["test_results_of_all_ranks_are_summarized"]},
    "the CIFAR-10 example": {"examples/test_cifar10_ranks.py": ["test_two_workers_train_alexnet_with_downpour"]},
    "a kill": {"trainer/failover/test_surviving.py": ["test_the_remaining_ranks_continue[(0, 1, 3)]"]},
    "a rejoin": {
        "strategies/test_contract.py": ["test_training_continues_without_a_killed_rank[elastic, period-returns]"],
    },
    "a hang": {
        "coordination/test_hung_ranks.py": ["test_the_others_continue_without_a_rank_that_hangs[elastic-0-forever]"],
    },
    "a signal": {
        "trainer/launch/test_launch.py": [
            "test_ctrl_c_in_a_terminal_ends_all[--fault slow:0:0 --epochs 100 --devices 2]"
        ],
        "trainer/checkpoints/test_interrupted_scripts.py": [
            "test_last_resumes_where_the_scripts_own_handler_has_ended_it[exit 0-setup]"
        ],
    },
    "the launcher": {
        "tools/test_run.py": [
            "test_a_trainer_needs_the_printed_line_and_no_num_nodes",
            "test_every_ending_ends_all_with_its_cause[failure-1]",
        ],
    },
    "the default start method": {
        "trainer/launch/test_launch.py": [
            "test_gossip_starts_the_program_again_and_fits_twice[--strategy elastic_gossip --devices 2 --fits 2]"
        ],
    },
    "the mock GPU": {"gpu/test_replays_on_device.py": ["test_a_training_equals_its_replay[matching-2]"]},
    "FSDP2": {"trainer/replica_size/test_sharded.py": ["test_shards_equal_ddp_within_the_replica[pull, period]"]},
    "Hugging Face": {"hugging_face/test_hugging_face.py": ["test_a_training_equals_a_plain_loop"]},
    "a released checkpoint": {
        "compatibility/test_stored_runs.py": [
            "test_resumed_replicas_end_as_the_stored_replicas[0.2.0/elastic_gossip]",
            "test_training_resumes_from_a_stored_checkpoint[0.3.0+6b72598/downpour]",
        ],
    },
}
"""The cases of each kind, by their file. They run whatever their marks say, and one of each kind has real ranks."""

CHEAP = 1.0
"""A case without processes is cheap if `.test_durations` has fewer seconds than this."""

CHEAP_WITH_PROCESSES = 0.1
"""No rank starts in this time. Such a case checks arguments, and has the mark `processes` from its module."""


def cases_of(kind: str) -> list[str]:
    """Return the ids of the cases that the table names for ``kind``."""
    return [f"tests/{file}::{case}" for file, cases in KINDS[kind].items() for case in cases]


@cache
def durations() -> dict[str, float]:
    return json.loads((Path(__file__).parents[2] / ".test_durations").read_text())


def is_cheap(item: pytest.Item) -> bool:
    """Whether a case is cheap. A new case has no recorded time, so its marks decide."""
    marks = {mark.name for mark in item.iter_markers()}
    if "device" in marks:  # it may have to wait for the compiler, however short it is
        return False
    if (seconds := durations().get(item.nodeid)) is None:
        return not marks & {"processes", "slow"}
    return seconds < (CHEAP_WITH_PROCESSES if "processes" in marks else CHEAP)
