"""Names from the chosen distribution of Lightning; no other module of the package imports Lightning.

:mod:`~lightning_gossip.trainer.distribution` chooses it; type checkers see ``lightning.pytorch``. Names with a leading
underscore are private in Lightning.
"""

from typing import TYPE_CHECKING

from lightning_gossip.host.versions import warn_of_untested
from lightning_gossip.trainer import distribution as lightning_family

warn_of_untested("torch")
warn_of_untested("lightning" if lightning_family.bound() == "lightning.pytorch" else "pytorch-lightning")

if TYPE_CHECKING or lightning_family.bound() == "lightning.pytorch":
    import lightning.fabric as fabric
    import lightning.pytorch as pl
else:
    import lightning_fabric as fabric
    import pytorch_lightning as pl

CheckpointIO = fabric.plugins.CheckpointIO
ClusterEnvironment = fabric.plugins.ClusterEnvironment
TorchCheckpointIO = fabric.plugins.TorchCheckpointIO
LightningEnvironment = fabric.plugins.environments.LightningEnvironment
SLURMEnvironment = fabric.plugins.environments.SLURMEnvironment
TorchElasticEnvironment = fabric.plugins.environments.TorchElasticEnvironment
find_free_network_port = fabric.plugins.environments.lightning.find_free_network_port
FabricDDPStrategy = fabric.strategies.DDPStrategy
FabricProcessLauncher = fabric.strategies.launchers._MultiProcessingLauncher
move_data_to_device = fabric.utilities.move_data_to_device
get_filesystem = fabric.utilities.cloud_io.get_filesystem
sized_len = fabric.utilities.data.sized_len
_auto_add_worker_init_fn = fabric.utilities.data._auto_add_worker_init_fn
_set_sampler_epoch = fabric.utilities.data._set_sampler_epoch
_DatasetSamplerWrapper = fabric.utilities.distributed._DatasetSamplerWrapper
_init_dist_connection = fabric.utilities.distributed._init_dist_connection
_set_num_threads_if_needed = fabric.utilities.distributed._set_num_threads_if_needed
_optimizers_to_device = fabric.utilities.optimizer._optimizers_to_device
reset_seed = fabric.utilities.seed.reset_seed
_PATH = fabric.utilities.types._PATH
ReduceOp = fabric.utilities.types.ReduceOp
_Stateful = fabric.utilities.types._Stateful

Accelerator = pl.accelerators.Accelerator
CPUAccelerator = pl.accelerators.CPUAccelerator
CUDAAccelerator = pl.accelerators.CUDAAccelerator
ModelCheckpoint = pl.callbacks.ModelCheckpoint
Timer = pl.callbacks.Timer
CSVLogger = pl.loggers.CSVLogger
TensorBoardLogger = pl.loggers.TensorBoardLogger
AsyncCheckpointIO = pl.plugins.AsyncCheckpointIO
_WrappingCheckpointIO = pl.plugins.io.wrapper._WrappingCheckpointIO  # type: ignore[attr-defined]
Precision = pl.plugins.precision.Precision
DDPStrategy = pl.strategies.DDPStrategy
Strategy = pl.strategies.Strategy
_MultiProcessingLauncher = pl.strategies.launchers._MultiProcessingLauncher
_SubprocessScriptLauncher = pl.strategies.launchers._SubprocessScriptLauncher
_check_bad_cuda_fork = pl.strategies.launchers.multiprocessing._check_bad_cuda_fork
_check_missing_main_guard = pl.strategies.launchers.multiprocessing._check_missing_main_guard
_GlobalStateSnapshot = pl.strategies.launchers.multiprocessing._GlobalStateSnapshot
call = pl.trainer.call
RunningStage = pl.trainer.states.RunningStage
CombinedLoader = pl.utilities.CombinedLoader
MisconfigurationException = pl.utilities.exceptions.MisconfigurationException
SIGTERMException = pl.utilities.exceptions.SIGTERMException
_TunerExitException = pl.utilities.exceptions._TunerExitException
is_overridden = pl.utilities.model_helpers.is_overridden
rank_zero_info = pl.utilities.rank_zero.rank_zero_info
rank_zero_only = pl.utilities.rank_zero.rank_zero_only
rank_zero_warn = pl.utilities.rank_zero.rank_zero_warn
STEP_OUTPUT = pl.utilities.types.STEP_OUTPUT
