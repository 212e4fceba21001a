"""The private names of Lightning and TorchMetrics. ``muster.pytorch_lightning`` runs this file for its own package."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

from lightning.fabric import Fabric
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.loggers.csv_logs import ExperimentWriter
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.trainer import call
from lightning.pytorch.utilities.combined_loader import CombinedLoader
from torch import Tensor
from torchmetrics import Metric, MetricCollection

from muster._internals.library import Field, Library
from muster.lightning._packages import PACKAGE

_LIGHTNING = Library(PACKAGE)
_METRICS = Library("torchmetrics")
ROOT = "lightning.pytorch" if PACKAGE == "lightning" else PACKAGE
_CONNECTORS = f"{ROOT}.trainer.connectors"

FitLoop: Any = _LIGHTNING.find(f"{ROOT}.loops", "_FitLoop")
ResultCollection: Any = _LIGHTNING.find(f"{_CONNECTORS}.logger_connector.result", "_ResultCollection")
LogMetadata: Any = _LIGHTNING.find(f"{_CONNECTORS}.logger_connector.result", "_Metadata")
_EpochLoop: Any = _LIGHTNING.find(f"{ROOT}.loops", "_TrainingEpochLoop")
_EvaluationLoop: Any = _LIGHTNING.find(f"{ROOT}.loops", "_EvaluationLoop")
_Optimization: Any = _LIGHTNING.find(f"{ROOT}.loops.optimization", "_AutomaticOptimization")
_LoggerConnector: Any = _LIGHTNING.find(f"{_CONNECTORS}.logger_connector", "_LoggerConnector")
_CheckpointConnector: Any = _LIGHTNING.find(f"{_CONNECTORS}.checkpoint_connector", "_CheckpointConnector")
_LOADER_MODES = _LIGHTNING.find(f"{ROOT}.utilities.combined_loader", "_SUPPORTED_MODES")

# Muster's subclasses override these.
_LIGHTNING.require(Trainer, "_run", "_run_stage")
_LIGHTNING.require_fields(FitLoop, "_data_fetcher")

# The functions at the end of this file use these.
_LIGHTNING.require_fields(Trainer, "_data_connector", "_signal_connector")
_LIGHTNING.require_fields(CombinedLoader, "_iterator", "_mode")

FABRIC_CONSTRUCTOR = _LIGHTNING.patch("__init__", of=Fabric)
# It calls a hook such as `test_dataloader`.
LOADER_HOOK = _LIGHTNING.patch("dataloader", of=_LIGHTNING.find(f"{_CONNECTORS}.data_connector", "_DataLoaderSource"))
STOCK_FIT = _LIGHTNING.patch("fit", of=Trainer)

# The trainer.
options_from_environment: Callable[[type], object] = _LIGHTNING.find(
    f"{ROOT}.utilities.argparse", "_parse_env_variables"
)
log_hyperparameters: Callable[[Trainer], None] = _LIGHTNING.find(f"{ROOT}.loggers.utilities", "_log_hyperparams")
root_folder: Field[str] = _LIGHTNING.field("_default_root_dir", of=Trainer)
accelerator_connector: Field[Any] = _LIGHTNING.field("_accelerator_connector", of=Trainer)
logger_connector: Field[_LoggerConnector] = _LIGHTNING.field("_logger_connector", of=Trainer)
checkpoint_connector: Field[_CheckpointConnector] = _LIGHTNING.field("_checkpoint_connector", of=Trainer)
loop_states: Callable[[_CheckpointConnector], dict[str, object]] = _LIGHTNING.method(
    "_get_loops_state_dict", of=_CheckpointConnector
)
validation_time_interval: Field[float | None] = _LIGHTNING.field("_val_check_time_interval")

# Hooks.
call_callback_hooks = _LIGHTNING.function("_call_callback_hooks", of=call)
call_module_hook = _LIGHTNING.function("_call_lightning_module_hook", of=call)
call_datamodule_hook = _LIGHTNING.function("_call_lightning_datamodule_hook", of=call)
call_strategy_hook = _LIGHTNING.function("_call_strategy_hook", of=call)
before_batch_transfer: Callable[..., object] = _LIGHTNING.method("_on_before_batch_transfer", of=LightningModule)
current_hook: Field[str | None] = _LIGHTNING.field("_current_fx_name", of=LightningModule)

# The attributes in which a module keeps its hyperparameters.
HPARAMS = "_hparams"
HPARAMS_NAME = "_hparams_name"

# Several kinds of loop have these.
is_restarting: Field[bool] = _LIGHTNING.field("_restarting", of=FitLoop)
combined_loader: Field[CombinedLoader] = _LIGHTNING.field("_combined_loader", of=FitLoop)
results: Field[ResultCollection] = _LIGHTNING.field("_results", of=_EpochLoop)
hook_arguments: Callable[..., dict[str, object]] = _LIGHTNING.method("_build_kwargs", of=_EpochLoop)

# Training.
can_stop_early: Field[bool] = _LIGHTNING.field("_can_stop_early", of=FitLoop)
num_logged_steps: Field[int] = _LIGHTNING.field("_batches_that_stepped", of=_EpochLoop)
is_training_done: Field[bool] = _LIGHTNING.field("_is_training_done", of=_EpochLoop)
should_validate: Callable[[_EpochLoop, None], bool] = _LIGHTNING.method("_should_check_val_fx", of=_EpochLoop)
should_accumulate: Callable[[_EpochLoop], bool] = _LIGHTNING.method("_should_accumulate", of=_EpochLoop)
is_last_batch: Callable[[_EpochLoop], bool] = _LIGHTNING.method("_num_ready_batches_reached", of=_EpochLoop)
save_loggers_if_stopping: Callable[[_EpochLoop], None] = _LIGHTNING.method(
    "_save_loggers_on_train_batch_end", of=_EpochLoop
)
before_zero_grad: Callable[..., None] = _LIGHTNING.method("_on_before_zero_grad", of=_Optimization)
zero_grad: Callable[..., None] = _LIGHTNING.method("_optimizer_zero_grad", of=_Optimization)
step_optimizer: Callable[..., None] = _LIGHTNING.method("_optimizer_step", of=_Optimization)

# Validation. The first three are saved even if the module has no validation step.
module_modes: Field[Any] = _LIGHTNING.field("_module_mode", of=_EvaluationLoop)
has_validated: Field[bool] = _LIGHTNING.field("_has_run", of=_EvaluationLoop)
batches_per_loader: Field[dict[int, int]] = _LIGHTNING.field("_seen_batches_per_dataloader", of=_EvaluationLoop)
is_sequential: Field[bool] = _LIGHTNING.field("_is_sequential")
logged_outputs: Field[list[object]] = _LIGHTNING.field("_logged_outputs")
step_arguments: Callable[..., Any] = _LIGHTNING.method("_build_step_args_from_hook_kwargs")
store_loader_outputs: Callable[[_EvaluationLoop], None] = _LIGHTNING.method("_store_dataloader_outputs")

# Logged values.
is_first_batch: Field[bool | None] = _LIGHTNING.field("_first_loop_iter", of=_LoggerConnector)
last_logging_hook: Field[str | None] = _LIGHTNING.field("_current_fx", of=_LoggerConnector)
callback_metrics: Field[dict[str, Tensor]] = _LIGHTNING.field("_callback_metrics", of=_LoggerConnector)
logged_metrics: Field[dict[str, Tensor]] = _LIGHTNING.field("_logged_metrics", of=_LoggerConnector)
progress_bar_metrics: Field[dict[str, float]] = _LIGHTNING.field("_progress_bar_metrics", of=_LoggerConnector)

# `CSVLogger` and `TensorBoardLogger`.
logger_version: Field[int | str | None] = _LIGHTNING.field("_version")
logger_writer: Field[object] = _LIGHTNING.field("_experiment")
writer_filesystem: Field[Any] = _LIGHTNING.field("_fs")

# `ModelCheckpoint`. It needs the fields in order to resume, but leaves them out of its `state_dict`.
CHECKPOINT_FIELDS = (
    "_last_global_step_saved",
    "_last_checkpoint_saved",
    "_defer_save_until_validation",
    "current_score",
)
checkpoint_time_interval: Field[timedelta | None] = _LIGHTNING.field("_train_time_interval")
link_checkpoint: Field[Callable[..., None]] = _LIGHTNING.field("_link_checkpoint")
strip_protocol: Callable[[object, str], str] = Library("fsspec").method("_strip_protocol")

# `--adapt`.
collective_timeout: Field[timedelta | None] = _LIGHTNING.field("_timeout")
communication_hook: Field[object] = _LIGHTNING.field("_ddp_comm_hook")
given_checkpoint_io: Field[object] = _LIGHTNING.field("_checkpoint_io")
given_precision: Field[object] = _LIGHTNING.field("_precision_plugin")
with_sampler: Callable[[object, object], Any] = _LIGHTNING.find(f"{ROOT}.utilities.data", "_update_dataloader")

# Replica groups.
data_parallel_size: Field[Any] = _LIGHTNING.field("_data_parallel_size")
tensor_parallel_size: Field[Any] = _LIGHTNING.field("_tensor_parallel_size")
saves_sharded_checkpoints: Field[bool] = _LIGHTNING.field("_save_distributed_checkpoint")
wrapped_sampler: Field[object] = _LIGHTNING.field("_sampler")

# TorchMetrics, in which Lightning also keeps logged values.
metric_defaults: Field[dict[str, Tensor | list[Tensor]]] = _METRICS.field("_defaults", of=Metric)
metric_batch_value: Field[Any] = _METRICS.field("_forward_cache", of=Metric)
metric_reductions: Field[dict[str, object]] = _METRICS.field("_reductions")
metric_num_updates: Field[int] = _METRICS.field("_update_count")
metric_cached_result: Field[object] = _METRICS.field("_computed")


def skipped_methods(trainer: Trainer) -> Iterator[tuple[object, list[str]]]:
    """Yield each part of a trainer with the methods that only Lightning's own ``fit`` calls. A test measures them."""
    epoch_loop = trainer.fit_loop.epoch_loop
    iteration = ["run", "reset", "on_iteration_done", "reset_restart_stage", "update_restart_stage"]
    fetching = ["_on_before_fetch", "_on_after_fetch"]
    closure = ["_make_closure", "_make_step_fn", "_make_backward_fn", "_make_zero_grad_fn"]
    backward = ["pre_backward", "backward", "post_backward"]
    yield trainer, ["save_checkpoint"]
    yield trainer._data_connector, ["prepare_data"]
    yield trainer.fit_loop, [*iteration, "advance", "done", "skip", "on_save_checkpoint"]
    yield epoch_loop, [*iteration, *fetching, "advance", "done", "on_run_start", "on_advance_end"]
    yield epoch_loop.automatic_optimization, ["run", "_training_step", *closure]
    if trainer.enable_validation:
        yield epoch_loop.val_loop, [*iteration, *fetching, "_evaluation_step"]
    yield trainer.precision_plugin, ["post_backward"]
    yield trainer.strategy, [*backward, "on_train_batch_start", "post_training_step"]
    yield trainer.strategy, ["is_global_zero", "set_world_ranks", "remove_checkpoint"]
    if isinstance(trainer.strategy, SingleDeviceStrategy):
        yield trainer.strategy, ["barrier"]
    if not saves_sharded_checkpoints.get(trainer.strategy, False):
        yield trainer.strategy, ["save_checkpoint"]


def restart_metric(metric: Metric, state: dict[str, object]) -> None:
    """Give a metric a new state, as if it had never been updated."""
    vars(metric).update(state, _update_count=0, _computed=None, _forward_cache=None)


def disable_compute_groups(collection: MetricCollection) -> None:
    """Make a collection update each of its metrics."""
    _METRICS.require_fields(MetricCollection, "_enable_compute_groups", "_groups_checked", "_groups")
    collection._enable_compute_groups = False
    collection._groups_checked = False
    collection._groups = {}


def replace_prepare_data(trainer: Trainer, prepare: Callable[[], None]) -> None:
    """Make a trainer call ``prepare`` in place of the ``prepare_data`` hooks."""
    _LIGHTNING.patch("prepare_data", of=trainer._data_connector).install(prepare)


def disable_signal_handlers(trainer: Trainer) -> None:
    """Keep a trainer from installing signal handlers."""
    _LIGHTNING.patch("register_signal_handlers", of=trainer._signal_connector).install(_do_nothing)


def attach_idle_iterator(loader: CombinedLoader) -> None:
    """Give a combined loader an iterator, without starting those of its parts."""
    loader._iterator = _LOADER_MODES[loader._mode]["iterator"](loader.flattened, loader.limits)


def move_logger(logger: CSVLogger | TensorBoardLogger, folder: str, name: str) -> None:
    """Change a logger's ``save_dir`` and ``name``."""
    _LIGHTNING.require(logger, "_root_dir", "_name")
    logger._root_dir = folder
    logger._save_dir = folder
    logger._name = name
    logger_writer.set(logger, None)


def verify_csv_writer() -> None:
    """Verify the method that Muster overrides, which would delete an existing log."""
    _LIGHTNING.require(ExperimentWriter, "_check_log_dir_exists")


def _do_nothing() -> None:
    pass
