"""The private names of Lightning and transformers that the package uses: a new release may change any of them."""

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

LIGHTNING: dict[str, str] = {
    "fabric.loggers.csv_logs": "_ExperimentWriter _check_log_dir_exists _rewrite_with_new_header",
    "fabric.loggers.logger": "_DummyExperiment",
    "fabric.loggers.tensorboard": "_experiment _fs _kwargs _name _prefix _root_dir _sub_dir _version",
    "fabric.plugins.environments.lightning": "_main_port",
    "fabric.strategies.ddp": """
        _backward_sync_control _configure_launcher _ddp_kwargs _get_process_group_backend _launcher _set_world_ranks
        _setup_distributed _timeout
    """,
    "fabric.strategies.launchers.multiprocessing": "_check_bad_cuda_fork _check_missing_main_guard",
    "fabric.utilities.data": "_auto_add_worker_init_fn _set_sampler_epoch",
    "fabric.utilities.distributed": """
        _DatasetSamplerWrapper _init_dist_connection _sampler _sampler_list _set_num_threads_if_needed
    """,
    "fabric.utilities.imports": "_IS_INTERACTIVE",
    "fabric.utilities.optimizer": "_optimizers_to_device",
    "fabric.utilities.types": "_PATH _Stateful",
    "pytorch.callbacks.finetuning": "_internal_optimizer_metadata",
    "pytorch.callbacks.model_checkpoint": """
        _every_n_train_steps _last_checkpoint_saved _last_global_step_saved _last_time_checked _monitor_candidates
        _find_last_checkpoints _save_last_checkpoint _save_topk_checkpoint _should_save_on_exception
        _train_time_interval
    """,
    "pytorch.callbacks.timer": "_check_time_remaining _duration _interval _verbose",
    "pytorch.callbacks.weight_averaging": "_average_model _swap_models",
    "pytorch.core.module": "_automatic_optimization _current_fx_name _device_mesh _trainer",
    "pytorch.loggers.comet": "_experiment_key _mode",
    "pytorch.loggers.mlflow": "_run_id",
    "pytorch.loggers.wandb": "_wandb_init",
    "pytorch.loops.evaluation_loop": """
        _data_fetcher _max_batches _on_evaluation_model_eval _on_evaluation_epoch_end _on_evaluation_model_train
        _evaluation_step _has_run _module_mode _on_evaluation_start
    """,
    "pytorch.loops.fit_loop": """
        _can_stop_early _combined_loader _data_fetcher _data_source _last_train_dl_reload_epoch _last_val_time
        _combined_loader_states_to_load _load_combined_loader_states _results _should_accumulate
    """,
    "pytorch.loops.loop": "_restarting",
    "pytorch.loops.optimization.automatic": "_training_step",
    "pytorch.loops.training_epoch_loop": """
        _accumulated_batches_reached _batches_that_stepped _broadcast_sigterm_tensor _is_training_done
        _num_ready_batches_reached _on_before_fetch
        _should_accumulate _should_check_val_epoch _should_check_val_fx _skip_next_val _update_learning_rates
    """,
    "pytorch.plugins.io.async_plugin": "_error _executor",
    "pytorch.plugins.io.wrapper": "_WrappingCheckpointIO",
    "pytorch.strategies.ddp": """
        _configure_launcher _ddp_kwargs _get_process_group_backend _launcher _process_group_backend _setup_model
        _ddp_comm_hook
    """,
    "pytorch.strategies.launchers.multiprocessing": """
        _GlobalStateSnapshot _MultiProcessingLauncher _already_fit _collect_rank_zero_results
        _recover_results_in_main_process _start_method _strategy _wrapping_function
    """,
    "pytorch.strategies.launchers.subprocess_script": "_SubprocessScriptLauncher _call_children_scripts",
    "pytorch.strategies.parallel": "_layer_sync _parallel_devices",
    "pytorch.strategies.strategy": "_checkpoint_io _lightning_optimizers _model",
    "pytorch.trainer.call": "_call_callback_hooks _call_lightning_module_hook _call_strategy_hook",
    "pytorch.trainer.connectors.checkpoint_connector": "_ckpt_path _loaded_checkpoint _select_ckpt_path",
    "pytorch.trainer.connectors.data_connector": "_resolve_sampler",
    "pytorch.trainer.connectors.logger_connector.logger_connector": """
        _callback_metrics _first_loop_iter _logged_metrics _progress_bar_metrics
    """,
    "pytorch.trainer.connectors.logger_connector.result": "_Metadata _ResultMetric _Sync _computed",
    "pytorch.trainer.connectors.signal_connector": "_sigterm_notifier_fn _slurm_sigusr_handler_fn",
    "pytorch.trainer.setup": "_val_check_time_interval",
    "pytorch.trainer.trainer": """
        _accelerator_connector _checkpoint_connector _data_connector _logger_connector _run_stage _signal_connector
        _teardown
    """,
    "pytorch.utilities.combined_loader": "_mode _state_dicts",
    "pytorch.utilities.exceptions": "_TunerExitException",
}
"""The names, by the module of ``lightning`` that defines them."""

TRANSFORMERS: dict[str, str] = {
    "trainer": """
        _inner_training_loop _load_best_model _load_from_checkpoint _load_rng_state
        _maybe_log_save_evaluate _save_checkpoint _save_rng_state _train_batch_size
    """,
    "trainer_jit_checkpoint": "_original_sigterm_handler",
}
"""The names, by the module of ``transformers`` that defines them."""

OF_OTHERS = """
    _apply _buffers _fsdp_param_group _fsdp_param_groups _get_backend _get_default_store _get_fsdp_state
    _forward_hooks _forward_pre_hooks _get_sequence_number_for_group _iterator _parameters _reset_parameters _world
    _abort_process_group _backward_hooks _get_iterator _index_sampler _modules _post_accumulate_grad_hooks
    _non_persistent_buffers_set
    _defaults _get_file_writer _sync_dist _update_count
    _getframe _make _replace
    _arguments _choose _directory _is_shipping _membership _replaced _requeue _run _save_emergency_with
    _epoch _fork _loop _notebook _of_ _spawn _step
"""
"""What else the search finds: names of torch, torchmetrics, Python and the package itself, and parts of names."""

PRIVATE = re.compile(r"_[A-Za-z]\w*")


def listed(table: dict[str, str]) -> set[str]:
    return {name for names in table.values() for name in names.split()}


def defined_in(source: str) -> set[str]:
    """Return the private names that ``source`` defines or assigns to."""
    found = re.findall(r"(?:def|class) (_\w+)|\b(_\w+)(?:: [^=\n]+)? = ", source)
    return {name for pair in found for name in pair if PRIVATE.fullmatch(name)}


@cache
def defined_by(kind: type) -> set[str]:
    return defined_in(inspect.getsource(kind)) if kind.__module__.startswith("lightning.") else set()


def of_other_objects(tree: ast.AST) -> set[str]:
    """Return the private names that a module imports, or names in strings, keywords and attributes of other objects.

    Names that the module gives to attributes of its own classes are left out, unless the lists above have them.
    """
    used: set[str] = set()
    own: set[str] = set()
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id="self" | "cls") | ast.Call(func=ast.Name(id="super"))):
                own.update([node.attr] if isinstance(node.ctx, ast.Store) else [])
            case ast.Attribute(attr=name) | ast.keyword(arg=str(name)) | ast.Constant(value=str(name)):
                used.add(name)
            case ast.ImportFrom(module=str(module)) if not module.startswith(("lightning_gossip", "torch")):
                used.update(*(path.split(".") for path in (module, *(alias.name for alias in node.names))))
    return set(filter(PRIVATE.fullmatch, used)) - (own - listed(LIGHTNING) - listed(TRANSFORMERS))


def inherited(tree: ast.Module, module: str) -> Iterator[str]:
    """Yield the private names of Lightning's classes that the module's subclasses use or override."""
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.bases:
            of_bases = set().union(*map(defined_by, getattr(import_module(module), node.name).__mro__))
            names = {getattr(each, "attr", None) or getattr(each, "name", None) for each in ast.walk(node)}
            yield from of_bases & names


def used_in(*folders: str, subclasses: bool) -> set[str]:
    found: set[str] = set()
    for file in (file for folder in folders for file in (ROOT / "lightning_gossip" / folder).rglob("*.py")):
        tree = ast.parse(file.read_text())
        found |= of_other_objects(tree)
        if subclasses:
            found.update(inherited(tree, ".".join(file.relative_to(ROOT).with_suffix("").parts)))
    return found - set(OF_OTHERS.split())


def test_the_lists_have_exactly_the_private_names_that_the_package_uses() -> None:
    """Only these folders see the two libraries; the one base class from transformers has no private names."""
    assert used_in("monitoring", "strategies", "trainer", subclasses=True) == listed(LIGHTNING)
    assert used_in("hugging_face", subclasses=False) == listed(TRANSFORMERS)


@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_the_installed_library_has_the_listed_names(library: str) -> None:
    """The source is read, because most are attributes of instances, and transformers takes seconds to import."""
    if (spec := find_spec(library)) is None:
        pytest.skip(f"{library} is not installed")
    missing = []
    for module, names in (LIGHTNING if library == "lightning" else TRANSFORMERS).items():
        file = Path(str(spec.origin)).parent.joinpath(*module.split(".")).with_suffix(".py")
        defined = defined_in(file.read_text()) if file.exists() else set()
        missing += [f"{module}: {name}" for name in sorted(set(names.split()) - defined)]
    assert missing == []


@pytest.mark.parametrize(
    "source",
    [
        "trainer.fit_loop._new()",
        "from lightning.pytorch.loops import _new",
        "from lightning.pytorch._new import Loop",
        "getattr(loop, '_new', None)",
        "class Ours:\n    def _new(self):\n        around(trainer, '_new', self._new)",
        "changed(trainer, _new=1)",
    ],
)
def test_every_kind_of_use_is_found(source: str) -> None:
    assert of_other_objects(ast.parse(source)) == {"_new"}
