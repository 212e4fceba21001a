"""Implements Lightning's ``Trainer.fit`` on top of ``muster.Run``: the setup, the epochs and the teardown.

Every rank runs Lightning's hooks. Only rank 0 writes logs and checkpoints, and another process takes over that role if
it fails.
"""

import math
import os
from dataclasses import fields
from typing import TYPE_CHECKING, Any

import torch
from lightning.pytorch.utilities.exceptions import SIGTERMException
from lightning.pytorch.utilities.seed import isolate_rng
from torch.utils.data import IterableDataset

from muster._adapter import shard_rank
from muster._adapter.batch_line import describe_shards
from muster._adapter.dataset_cursor import DatasetCursor
from muster._adapter.divided_data import check_adapted_data
from muster._adapter.run import AdapterRun
from muster._data.bypass import Bypass
from muster._data.loader import reject_distributed_sampler
from muster._data.loader_parts import first_base, is_loader
from muster._data.phases import UNKNOWN_STEPS, Steps
from muster._host.console import claim_progress_display, print_line
from muster._loop.step import Step
from muster._plan import launch_plan
from muster._scan.digests import tensor_digests
from muster._state.experiment import numeric_settings
from muster._state.optimizer_modes import NUM_SWITCHES
from muster._tensors import traversal
from muster._tensors.memory import is_on_device
from muster.lightning import _internals as internals
from muster.lightning._checkpoints import Checkpoints
from muster.lightning._code import may_unfreeze, may_update_moving_average, references_name
from muster.lightning._data import IndexedData, IterableData, IteratedData, Layout, TrainingData
from muster.lightning._datasets import validation_sets_of
from muster.lightning._effects import StepEffects
from muster.lightning._outputs import Outputs
from muster.lightning._progress import Progress
from muster.lightning._support import check_replacements, refuse
from muster.lightning._training import TrainingStep
from muster.lightning._validation import Validation
from muster.lightning._warnings import ADVICE

if TYPE_CHECKING:
    from muster.lightning._trainer import Trainer


class Fit:
    """One call of ``Trainer.fit``, after Lightning has set up the model, the optimizer and the training loader."""

    _training_type = TrainingStep
    _validation_type: type[Validation] = Validation

    # `_start` creates these, because they must see what the `on_train_start` hooks have done.
    _stops_at_start: bool
    _effects: StepEffects
    _validation: Validation | None
    _progress: Progress
    _run: AdapterRun
    _training: TrainingStep

    def __init__(self, trainer: "Trainer", checkpoints: Checkpoints, outputs: Outputs) -> None:
        self._trainer = trainer
        self._checkpoints = checkpoints
        self._outputs = outputs
        self._loop = trainer.fit_loop
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._seed = int(os.environ.get("PL_GLOBAL_SEED", torch.initial_seed() % (1 << 32)))
        loader = trainer.train_dataloader
        if not is_loader(loader):
            refuse(f"a {type(loader).__name__} as the training data", "pass one torch.utils.data.DataLoader")
        if len(trainer.optimizers) != 1:
            refuse("training without an optimizer", "return one from configure_optimizers")
        limit = None if trainer.num_training_batches == math.inf else trainer.num_training_batches
        self._has_printed_batch_size = False
        self._data = self._create_data(loader, limit)

    def run(self) -> None:
        """Train until a limit is reached or a callback stops the run."""
        try:
            self._checkpoints.begin_training()
            self._start()
            check_adapted_data(self._data, self._seed, validation_sets_of(self._trainer))
            with shard_rank.training():
                self._run_steps()
            self._checkpoints.end_training()
            self._loop.on_run_end()
        finally:
            self._checkpoints.release_callbacks()

    def _create_data(self, loader: Any, limit: int | None) -> TrainingData:
        per_step = self._trainer.accumulate_grad_batches
        if (bypass := Bypass.of(loader)) is None:
            reject_distributed_sampler(loader)
            return IteratedData(loader, Layout(per_step, batch_size=1, min_size=1), self._seed, limit)
        layout = Layout.of(bypass.base, per_step, self._trainer.lightning_module)
        kind = IterableData if isinstance(bypass.base.dataset, IterableDataset) else IndexedData
        data = kind(bypass.base, layout, self._seed, limit)
        data.bypass = bypass
        return data

    def _create_run(self, *parts: Any, **options: Any) -> AdapterRun:
        return AdapterRun(*parts, **options)

    def _remaining_steps(self) -> Steps[Step]:
        """Return the remaining steps, starting from the trainer's counters, which ``ckpt_path`` may have restored."""
        trainer = self._trainer
        epochs = self._loop.epoch_progress
        batches = self._epoch_loop.batch_progress
        epoch = epochs.current.processed
        index = 0
        if epochs.current.started > epoch:
            if batches.is_last_batch or batches.current.processed >= trainer.num_training_batches:
                epoch += 1
            else:
                index = batches.current.processed // trainer.accumulate_grad_batches
        self._set_epoch(epoch)
        first = self._data.num_batches(epoch) + index if isinstance(self._data, IndexedData) else trainer.global_step
        count = UNKNOWN_STEPS
        if trainer.max_steps >= 0:
            count = first + max(0, trainer.max_steps - trainer.global_step)
        steps = self._run.steps(self._data, epochs=trainer.max_epochs if trainer.max_epochs >= 0 else None, count=count)
        if first:
            self._run.skip_to(first, epoch, index)
        return steps

    def _start(self) -> None:
        """Run the hooks before training, and then create the run and its parts, each from those before it."""
        trainer = self._trainer
        self._run_start_hooks()
        # The initial state must be identical on all ranks. Defer `should_stop` to the first step, which checks that the
        # ranks agree on it.
        self._stops_at_start = trainer.should_stop
        trainer.should_stop = False
        self._effects = StepEffects(trainer, self._warn)
        self._validation = self._create_validation(self._effects)
        self._progress = Progress(trainer, self._effects, self._checkpoints, self._validation)
        self._run = self._set_up_run(self._progress, self._validation)
        cursor = DatasetCursor.of(self._data)
        self._training = self._training_type(trainer, self._run, self._data, self._effects, cursor)

    def _run_start_hooks(self) -> None:
        """Prepare Lightning's loops, and run the hooks up to ``on_train_start``."""
        trainer = self._trainer
        val_loop = self._epoch_loop.val_loop
        # Lightning's own logic for resuming would repeat or skip hooks.
        for loop in (self._loop, self._epoch_loop, val_loop):
            internals.is_restarting.set(loop, False)
        _set_counter(self._epoch_loop.batch_progress.total, self._epoch_loop.batch_progress.total.processed)
        internals.num_logged_steps.set(self._epoch_loop, trainer.global_step)
        if trainer.enable_validation:
            trainer.validating = True
            val_loop.setup_data()
            val_loop.teardown()
            trainer.training = True
        if trainer.progress_bar_callback is not None:
            claim_progress_display()
        self._loop.on_run_start()
        # The `on_train_start` hooks may have added patches.
        check_replacements(trainer)

    def _create_validation(self, effects: StepEffects) -> Validation | None:
        trainer = self._trainer
        if not trainer.enable_validation or self._epoch_loop.val_loop.skip:
            return None
        return self._validation_type(trainer, effects, self._seed, self._validate_locally, self._end_step)

    def _set_up_run(self, progress: Progress, validation: Validation | None) -> AdapterRun:
        """Return a run that saves the trainer's state, with its evaluator and callbacks."""
        trainer = self._trainer
        parts = [trainer.lightning_module, *trainer.optimizers, progress]
        parts += [config.scheduler for config in trainer.lr_scheduler_configs]
        if trainer.scaler:
            parts.append(trainer.scaler)
        wants_benchmark = torch.backends.cudnn.benchmark
        run = self._create_run(
            *parts,
            advice=ADVICE,
            settings=_settings_of(trainer),
            is_stop_pending=lambda: bool(trainer.should_stop),
            seed=self._seed,
            shards=trainer._shards,
            default_shards=trainer._num_shards,
            unfreeze=self._parameters_to_unfreeze(),
            deterministic=trainer._deterministic,
        )
        if is_on_device(trainer.lightning_module.device):
            if not trainer._deterministic and launch_plan().keys.deterministic is None:
                message = "with deterministic=False, results vary from run to run; remove it for identical results"
                run.warnings.warn("deterministic", message, kind="accepted")
            elif wants_benchmark and not torch.backends.cudnn.benchmark:
                message = "benchmark=True is ignored, because results would vary; pass deterministic=False to use it"
                run.warnings.warn("deterministic", message, kind="speed")
        # The modes of all submodules are saved.
        run.warnings.topics.add("mode")
        if validation:
            run.set_evaluator(validation)
        run.on_first(self._become_first, collective=True)
        return run

    def _warn(self, topic: str, message: str) -> None:
        """Warn once about an attribute on which the results may depend. The run exists whenever this is called."""
        self._run.warnings.warn(topic, message, kind="unknowable")

    def _parameters_to_unfreeze(self) -> list[torch.nn.Parameter]:
        """Return the frozen parameters that may change. Returning all frozen ones would waste memory with LoRA."""
        trainer = self._trainer
        if may_update_moving_average(trainer.lightning_module):
            return [
                parameter for parameter in traversal.parameters(trainer.lightning_module) if not parameter.requires_grad
            ]
        if not any(map(may_unfreeze, [trainer.lightning_module, *trainer.callbacks])):
            return []
        groups = trainer.optimizers[0].param_groups
        return [parameter for group in groups for parameter in group["params"] if not parameter.requires_grad]

    def _run_steps(self) -> None:
        trainer = self._trainer
        for step in self._remaining_steps():
            self._sync_first_rank_role()
            try:
                self._step(step)
            except RuntimeError as error:
                if not self._run.has_diverged:
                    raise
                raise RuntimeError(
                    f"the ranks disagree on at least one of these values: {self._progress.describe()}; hooks run on"
                    " every rank, and must change them alike, whatever the time or the rank"
                ) from error
            if trainer.received_sigterm:
                raise SIGTERMException
        self._sync_first_rank_role()

    def _step(self, step: Step) -> None:
        self._effects.tracker.begin_step()
        requested = self._checkpoints.pending_keys()
        weights = self._digest_weights(step)
        if self._run.step == 0:
            self._trainer.should_stop |= self._stops_at_start
        elif self._progress.has_stopped:
            # A run that stopped early is being resumed, possibly with new limits.
            self._trainer.should_stop = self._progress.has_stopped = False
        if not self._progress.is_in_epoch:
            self._begin_epoch(step)
        # A run may resume within an epoch, and with another number of batches per step.
        _set_counter(self._epoch_loop.batch_progress.current, step.index * self._trainer.accumulate_grad_batches)
        if self._should_stop():
            # The stop was requested after the run had begun this step, which therefore changes no weights.
            for _ in step:
                step.weigh(0)
                step.gather(stops=[True])
            self._require_agreement(step, "records")
            self._end_epoch()
            return
        self._training.begin(step)
        # A schedule-free optimizer's `train()` changes the weights too, but is safe to interrupt.
        if weights != self._digest_weights(step) and NUM_SWITCHES not in self._trainer.optimizers[0].param_groups[0]:
            self._run.warnings.warn(
                "early change",
                "a hook at the start of an epoch or a batch changed parameters, which would be repeated if the step is"
                " interrupted; change them in on_train_batch_end or on_train_epoch_end",
                kind="unknowable",
            )
        self._run.prepare_inner_loop(self._training.splitting(step))
        if not self._has_printed_batch_size:
            self._print_batch_size(step)
            self._warn_about_steps()
            self._has_printed_batch_size = True
        self._training.compute(step)
        self._require_agreement(step, "stops")
        self._sync_first_rank_role()
        # Rank 0 has taken part in this step, so it has written the previous step's files.
        self._checkpoints.discard_completed(requested)
        needs_validation = self._training.update(step)
        self._outputs.flush()
        if needs_validation and self._validation:
            self._validation.begin()
            self._run.request_evaluation()
        else:
            self._end_step()

    def _require_agreement(self, step: Step, name: str) -> None:
        """Raise an error if another rank gathered ``name``, which means that the ranks disagree on whether to stop."""
        if name in step.gathered:
            raise RuntimeError(
                f"only some ranks stopped training before step {self._trainer.global_step + 1}; hooks must set"
                " trainer.should_stop alike on every rank, so decide from logged values, not from the rank, the clock"
                " or a file. Fix this and run the job again to resume"
            )

    def _digest_weights(self, step: Step) -> list[int]:
        """Return a checksum of each parameter in an epoch's first two steps, to detect changes via ``.data``."""
        parameters = traversal.parameters(self._trainer.lightning_module) if step.index < 2 else ()
        return tensor_digests(parameter for parameter in parameters if parameter.requires_grad)

    def _begin_epoch(self, step: Step) -> None:
        loop = self._epoch_loop
        self._set_epoch(step.epoch)
        self._loop.on_advance_start()
        for progress in (loop.batch_progress, loop.scheduler_progress, loop.automatic_optimization.optim_progress):
            progress.reset_on_run()
        loop.val_loop.batch_progress.total.reset()
        self._progress.is_in_epoch = True

    def _validate_locally(self) -> list[Any]:
        with isolate_rng():
            return self._run.evaluate_locally()

    def _set_epoch(self, epoch: int) -> None:
        _set_counter(self._loop.epoch_progress.total, epoch)
        _set_counter(self._loop.epoch_progress.current, epoch)

    def _end_step(self) -> None:
        """Run the part of a step that follows validation."""
        loop = self._epoch_loop
        loop.update_lr_schedulers("step", update_plateau_schedulers=True)
        internals.num_logged_steps.set(loop, internals.num_logged_steps(loop) + 1)
        internals.save_loggers_if_stopping(loop)
        if internals.is_training_done(loop) or self._should_stop():
            self._end_epoch()

    def _end_epoch(self) -> None:
        self._loop.on_advance_end()
        self._progress.is_in_epoch = False
        if self._should_stop():
            self._progress.has_stopped = True
            self._run.record_stop()

    def _should_stop(self) -> bool:
        return bool(self._trainer.should_stop and internals.can_stop_early(self._loop))

    def _become_first(self) -> None:
        self._sync_first_rank_role()
        self._checkpoints.flush()

    def _sync_first_rank_role(self) -> None:
        self._checkpoints.ignore_inherited(self._run.step)
        self._outputs.set_first(self._run.is_first, self._progress.is_in_epoch, self._progress.is_validating)

    def _print_batch_size(self, step: Step) -> None:
        """Print the global batch size, once the number of shards is known."""
        loader = first_base(self._trainer.train_dataloader)
        per_step = self._trainer.accumulate_grad_batches
        num_parts = self._data.layout.num_parts(self._data.num_shards)
        size = loader.batch_size or self._data.sizes()[0]
        split_note = f"each batch is split into {num_parts} micro-batches" if num_parts > 1 else "batches stay whole"
        if per_step * num_parts < step.num_shards:
            split_note += f", so at most {per_step * num_parts} of the ranks can have work"
        shards = describe_shards(step.num_shards, size * per_step, unit=math.ceil(size / num_parts))
        unit = "" if loader.batch_sampler is not None else " of the dataset's own batches"
        if self._run.is_first:
            print_line(
                f"global batch size: {size * per_step}{unit} (batch_size={None if unit else size} x"
                f" accumulate_grad_batches={per_step}) on any number of ranks; with {shards},"
                f" {split_note}. DDP on N devices would use {size * per_step} x N; to match it, set"
                f" accumulate_grad_batches={per_step} x N"
            )

    def _warn_about_steps(self) -> None:
        """Warn about validation that is delayed, and about steps that bypass ``self.log``."""
        trainer = self._trainer
        per_step = self._trainer.accumulate_grad_batches
        for name in ("training_step", "validation_step"):
            method = getattr(trainer.lightning_module, name)
            if references_name(method, "logger") or references_name(method, "loggers"):
                self._run.warnings.warn(
                    f"logger in {name}",
                    f"{name} uses the logger directly, so it records only the data that the first rank happens to"
                    " compute; use self.log, or call the logger in a hook at the end of the batch or the epoch",
                    kind="service",
                )
        interval = trainer.val_check_batch
        is_epoch_end = interval in (math.inf, trainer.num_training_batches) and trainer.check_val_every_n_epoch
        if self._validation and not is_epoch_end and interval % per_step:
            self._run.warnings.warn(
                "val_check_interval",
                f"validation is due every {interval} batches, which is not a multiple of accumulate_grad_batches, so it"
                " waits for the next optimizer step",
                kind="unknowable",
            )


def _settings_of(trainer: "Trainer") -> dict[str, Any]:
    """Return the settings that tell one experiment from another, besides those of the optimizer and the data."""
    settings = {name: getattr(trainer, name) for name in ("precision", "gradient_clip_val", "gradient_clip_algorithm")}
    return {**settings, **numeric_settings(trainer.lightning_module.hparams, prefix="hparams.")}


def _set_counter(counter: Any, value: int) -> None:
    """Set all stages of one of Lightning's progress counters."""
    for field in fields(counter):
        setattr(counter, field.name, value)
