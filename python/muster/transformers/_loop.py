"""The training loop, which runs a trainer's own methods and callbacks as the steps of a ``muster.Run``.

Rank 0 prints and writes files, and another process takes over that role if it fails.
"""

import math
import time
from functools import partial
from typing import TYPE_CHECKING, Any

from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers import TrainerControl
from transformers.trainer_utils import TrainOutput, speed_metrics

from muster._adapter import shard_rank
from muster._adapter.dataset_cursor import DatasetCursor
from muster._adapter.divided_data import check_adapted_data
from muster._adapter.run import AdapterRun
from muster._adapter.splitting import Splitting
from muster._data.iterated import IteratedSource
from muster._data.loader_parts import first_base, has_own_iteration, length_of
from muster._data.phases import create_source
from muster._data.sources import Source
from muster._host.console import claim_progress_display, print_line
from muster._loop.step import Step
from muster._plan import launch_plan
from muster._tensors import traversal
from muster._types import Batch
from muster._warnings import refusal_error
from muster.transformers import _history, _trl, _update
from muster.transformers import _internals as internals
from muster.transformers._batches import BATCH_VARIABLE
from muster.transformers._checkpoints import Checkpoints
from muster.transformers._evaluation import PREFIX, TrainerEvaluator
from muster.transformers._label_counts import LabelCounter, PerProcessLabelCounter
from muster.transformers._methods import has_own_clipping
from muster.transformers._process import claim_output_dir, is_first, set_run
from muster.transformers._progress import Progress
from muster.transformers._rounds import rounds_source
from muster.transformers._settings import settings_of
from muster.transformers._setup import Preparation, Setup
from muster.transformers._shard_sums import ShardSums

if TYPE_CHECKING:
    from muster.transformers._trainer import TrainerMixin

_CONSISTENCY_ADVICE = (
    "a callback must act alike on every rank, and not depend on is_world_process_zero, the clock or a file"
)


class Loop:
    """One call of ``trainer.train``. Callback events occur in the stock order, even around an evaluation."""

    preparation_type = Preparation
    _checkpoints_type = Checkpoints
    _evaluator_type = TrainerEvaluator
    _progress_type = Progress

    def __init__(self, trainer: "TrainerMixin", setup: Setup, resume: Any, ignore_keys: list[str] | None) -> None:
        self._trainer = trainer
        self._args = trainer.args
        self._setup = setup
        self._resume = resume
        self._ignore_keys = ignore_keys
        self._has_own_clipping = has_own_clipping(trainer)
        self._labels = LabelCounter(trainer)
        # Whether the batches come from the loader's own iteration, and so cannot be split.
        self._has_whole_batches = False
        # The steps and samples since this process started.
        self._num_steps = self._num_samples = 0
        self._progress = self._progress_type(trainer)
        self.checkpoints = self._checkpoints_type(trainer, self._progress)
        if resume and self._args.ignore_data_skip:
            raise refusal_error("muster.transformers does not support ignore_data_skip; remove it to resume")
        if self._args.logging_strategy != "no":
            claim_progress_display(shows_validation=True)
        if is_first():
            claim_output_dir(self._args)
        trainer.control = trainer.callback_handler.begin(self._args, trainer.state, trainer.control)
        self._progress.track_attributes(
            first_base(setup.loader), lambda topic, text: self._run.warnings.warn(topic, text, kind="unknowable")
        )
        self._run: AdapterRun = self._create_run(
            *self._parts(),
            advice={},
            settings=self._settings(),
            is_stop_pending=lambda: bool(trainer.control.should_training_stop),
            seed=self._args.seed,
            shards=trainer._shards,
            default_shards=setup.num_shards,
            not_finite=setup.not_finite,
            reserve_bytes=_history.MAX_BYTES,
            unfreeze=setup.unfreeze,
            deterministic=trainer._deterministic,
        )
        if trainer.label_smoother is not None:
            # Its sum over the vocabulary looks like a term with another denominator.
            self._run.warnings.topics.add("weights")
        set_run(self._run)
        self._run.on_first(self._become_first, collective=True)
        if self._can_evaluate():
            self._run.set_evaluator(self._evaluator_type(trainer, ignore_keys, self._finish_evaluation))

    def train(self) -> TrainOutput:
        """Run the remaining steps."""
        trainer = self._trainer
        source = self._create_source()
        self._has_whole_batches = isinstance(source, IteratedSource)
        cursor = DatasetCursor.of(source)
        check_adapted_data(source, self._args.seed, self._validation_sets())
        self._shard_sums = ShardSums(trainer, self._setup.model, self._run, source)
        if self._setup.batching.num_processes > 1 and not self._args.average_tokens_across_devices:
            self._labels = PerProcessLabelCounter(trainer, source)
        start = time.time()
        epochs = self._setup.max_epochs(trainer.state.max_steps)
        with shard_rank.training():
            for step in self._run.steps(source, epochs=epochs, count=trainer.state.max_steps):
                self._step(step, cursor)
        return self._finish(speed_metrics("train", start, num_samples=self._num_samples, num_steps=self._num_steps))

    def _step(self, step: Step, cursor: DatasetCursor | None) -> None:
        self._progress.attributes.begin_step()
        self._compute(step)
        if not self._num_steps and self._run.is_first:
            self._print_batch_size(step)
        self._num_steps += 1
        self._num_samples += step.batch_size
        if paths := step.gathered.get("resume"):
            self._load_checkpoint(paths[0])
            return
        if cursor:
            cursor.advance()
        self._apply(step)

    def _validation_sets(self) -> list[Any]:
        datasets = self._trainer.eval_dataset
        return list(datasets.values()) if isinstance(datasets, dict) else [datasets]

    def _parts(self) -> list[object]:
        """Return the objects that make up the training state."""
        trainer = self._trainer
        scalers = [trainer.accelerator.scaler] if trainer.accelerator.scaler is not None else []
        return [trainer.model, trainer.optimizer, trainer.lr_scheduler, *scalers, self._progress]

    def _settings(self) -> dict[str, Any]:
        return {**settings_of(self._trainer), **self._trainer._profile.settings(self._trainer)}

    def _can_evaluate(self) -> bool:
        return self._trainer.eval_dataset is not None

    def _create_run(self, *parts: Any, **options: Any) -> AdapterRun:
        return AdapterRun(*parts, **options)

    def _create_source(self) -> Source:
        setup = self._setup
        if setup.batching.num_processes > 1:
            return self._rounds_source()
        # The stock trainer ends an epoch at the loader's length, whatever the loader's own iteration would yield.
        limit = length_of(setup.loader) if has_own_iteration(setup.loader) else None
        accumulate = setup.batching.num_batches
        return create_source(
            setup.loader, self._args.seed, accumulate=accumulate, batches_per_epoch=limit, keep_whole=True
        )

    def _rounds_source(self) -> Source:
        batching = self._setup.batching
        return rounds_source(self._setup.loader, self._args.seed, batching.num_batches, batching.num_processes)

    def _compute(self, step: Step) -> None:
        """Run the inner loop. A step that ends by loading a checkpoint computes nothing."""
        trainer = self._trainer
        run = self._run
        num_loads = self._progress.num_loads
        resume = self.checkpoints.resolve(self._resume) if self._resume and run.step == 0 else None
        if not resume:
            self._begin_step(step)
        run.prepare_inner_loop(self._splitting(step))
        try:
            for batch in self._progress.micro_batches(step):
                if run.step == 0:
                    step.gather(ranks=[launch_plan().process_id], resume=[resume] if resume else [])
                if not resume:
                    with shard_rank.computing(step.shard // self._setup.batching.width):
                        self._backward(step, batch)
                    if not self._ends_step(step) and self._args.gradient_accumulation_steps > 1:
                        self._call_event("on_substep_end")
        except RuntimeError:
            if self._run.has_diverged:
                raise RuntimeError(
                    f"the ranks disagree on the trainer's state after step {trainer.state.global_step}: its control"
                    f" flags, log_history, output_dir, scheduler or a callback's exported state; {_CONSISTENCY_ADVICE}"
                ) from None
            raise
        if self._progress.num_loads != num_loads and not resume:
            # The state was replaced during the inner loop, which undid the start of the step.
            self._begin_step(step)

    def _backward(self, step: Step, batch: Batch) -> None:
        self._compute_gradient(step, batch)

    def _compute_gradient(self, step: Step, batch: Batch) -> dict[str, float]:
        counted = self._labels.count(step, batch)
        with self._shard_sums.in_micro_batch(step):
            return _update.backward(self._trainer, self._setup.model, self._run, step, counted, self._setup.batching)

    def _count_metrics(self, step: Step) -> None:
        self._progress.counters.add(self._run.means)

    def _ends_step(self, step: Step) -> bool:
        return step.shard + self._setup.batching.width >= step.num_shards

    def _is_split(self, step: Step) -> bool:
        return self._setup.batching.is_split(step.num_shards, self._run.split_mode)

    def _clip_gradients(self, scale: float) -> float:
        if self._has_own_clipping:
            return _update.clip_with_trainer(self._trainer, self._setup.model, scale)
        return _update.clip_gradients(self._trainer, scale)

    def _splitting(self, step: Step) -> Splitting:
        trainer = self._trainer
        batching = self._setup.batching
        loader = first_base(self._setup.loader)
        num_parts = min(batching.per_device, math.ceil(step.num_shards / batching.num_batches))
        return Splitting(
            batches_per_step=batching.num_batches,
            num_parts=1 if loader.batch_sampler is None else num_parts,
            shards=trainer._shards,
            keeps_whole=batching.keeps_whole or self._has_whole_batches,
            backward=partial(_update.trial_backward, trainer, self._setup.model),
            owners=[trainer.model, trainer, trainer.state, trainer.control, trainer.data_collator, loader.collate_fn],
            reading=self._progress.attributes.reading,
            scaling_advice=(
                f"To match torchrun with N processes, set {BATCH_VARIABLE} or global_batch_size to N x"
                f" {batching.stock_size}"
            ),
        )

    def _begin_step(self, step: Step) -> None:
        trainer = self._trainer
        if self._run.is_optimizer_sharded and self._args.save_strategy != "no" and not self._args.save_only_model:
            raise refusal_error(
                "the trainer's checkpoints cannot have a sharded optimizer state; set save_only_model=True, because"
                " Muster's own checkpoints have the whole state, or run without --shard-optimizer"
            )
        if trainer.state.global_step:
            # The previous step may have been the last one of a shorter run.
            trainer.control.should_training_stop = False
        else:
            self._evaluate_on_start()
        if step.begins_epoch:
            self._call_event("on_epoch_begin")
        self._call_event("on_step_begin")

    def _apply(self, step: Step) -> None:
        """Update the model, and then log, evaluate and save."""
        trainer = self._trainer
        state = self._trainer.state
        counters = self._progress.counters
        scale = _update.stock_scale(step, self._setup.batching, self._is_split(step))
        # The job's events report the same loss and gradient norm as the trainer's log.
        self._run.scale_reports(scale)
        norm = self._clip_gradients(scale)
        self._call_event("on_pre_optimizer_step")
        has_stepped = _update.step_optimizer(trainer)
        self._call_event("on_optimizer_step")
        counters.latest = {"grad_norm": norm, "learning_rate": internals.learning_rate(trainer)}
        if has_stepped and not _needs_metric(trainer.lr_scheduler):
            trainer.lr_scheduler.step()
        self._count_metrics(step)
        if _trl.has_metrics(trainer):
            internals.trl_num_tokens.set(
                trainer, internals.trl_num_tokens(trainer) + int(step.sums.get(_trl.NUM_TOKENS, 0))
            )
            counters.latest[_trl.NUM_TOKENS] = internals.trl_num_tokens(trainer)
        if totals := trainer._profile.totals(trainer):
            trainer._profile.set_totals(trainer, {name: totals[name] + int(step.sums.get(name, 0)) for name in totals})
        state.total_flos += float(step.sums["flos"])
        state.num_input_tokens_seen += int(step.sums["input_tokens"])
        state.global_step += 1
        counters.position = (step.epoch + 1, 0) if step.ends_epoch else (step.epoch, step.index + 1)
        state.epoch = self._setup.epoch_at(step.epoch, step.index + 1, state.max_steps)
        counters.ends_epoch = step.ends_epoch
        self._call_event("on_step_end")
        self._apply_control_flags(None)

    def _apply_control_flags(self, metrics: dict[str, float] | None) -> None:
        """Act on the control flags. If an evaluation is due, request it; this is then called again with ``metrics``."""
        trainer = self._trainer
        counters = self._progress.counters
        while True:
            if trainer.control.should_log and counters.latest:
                trainer.log(counters.take_logs())
            if trainer.control.should_evaluate:
                if not self._can_evaluate():
                    raise ValueError("a callback set control.should_evaluate, but the trainer has no eval_dataset")
                if metrics is None:
                    self._run.request_evaluation()
                    return
                self._record_evaluation(dict(metrics))
            if trainer.control.should_save:
                self.checkpoints.save()
                self._call_event("on_save")
            is_stopping = trainer.control.should_training_stop
            if counters.ends_epoch is None or not (counters.ends_epoch or is_stopping):
                break
            counters.ends_epoch = None
            self._call_event("on_epoch_end")
        if trainer.control.should_epoch_stop and counters.ends_epoch is not None:
            raise refusal_error(
                "a callback set control.should_epoch_stop in the middle of an epoch, which muster.transformers does not"
                " support; set should_training_stop, or shorten the dataset",
                RuntimeError,
            )
        if is_stopping and trainer.state.global_step < trainer.state.max_steps:
            self._run.record_stop()

    def _finish_evaluation(self, metrics: dict[str, float]) -> None:
        self._progress.attributes.after_batches()
        # The loss comes first.
        names = sorted(metrics, key=lambda name: (name != "loss", name))
        self._apply_control_flags({PREFIX + name: metrics[name] for name in names})

    def _record_evaluation(self, metrics: dict[str, float]) -> None:
        trainer = self._trainer
        trainer.log(metrics)
        self._call_event("on_evaluate", metrics)
        is_best = internals.update_best_metric(trainer, metrics=metrics, trial=None)
        if _needs_metric(trainer.lr_scheduler):
            trainer.lr_scheduler.step(metrics[PREFIX + self._args.metric_for_best_model.removeprefix(PREFIX)])
        if self._args.save_strategy == "best":
            trainer.control.should_save = is_best
            if is_best:
                trainer.state.best_global_step = trainer.state.global_step

    def _load_checkpoint(self, path: str) -> None:
        """Load a checkpoint instead of updating. Every rank loads it, even if its own script found no checkpoint."""
        trainer = self._trainer
        is_from_this_launch = self.checkpoints.load(path, self._setup.steps_per_epoch)
        self._run.skip_to(trainer.state.global_step, *self._progress.counters.position)
        if self._run.is_first:
            print_line(f"resuming from {path} at step {trainer.state.global_step}")
        if is_from_this_launch:
            # All ranks failed, and the restarted script found this run's checkpoint. Finish the step that saved it.
            self._apply_control_flags(None)
        else:
            trainer.control = TrainerControl()
            self._evaluate_on_start()

    def _evaluate_on_start(self) -> None:
        if self._args.eval_on_start:
            self._trainer.evaluate(ignore_keys=self._ignore_keys)
            self._setup.model.train()

    def _become_first(self) -> None:
        trainer = self._trainer
        flags = [(parameter, parameter.requires_grad) for parameter in traversal.parameters(trainer.model)]
        with self._progress.discarding_changes():
            # `on_train_begin` may freeze or initialize layers, which must not happen again on one rank.
            with self._run.protecting_parameters():
                trainer.callback_handler.become_first(self._args, trainer.state)
            for parameter, flag in flags:
                parameter.requires_grad_(flag)
            self.checkpoints.repair()

    def _print_batch_size(self, step: Step) -> None:
        ranks = set(step.gathered.get("ranks", [None]))
        num_processes = self._trainer._launch_mode.num_stock_processes(None if None in ranks else len(ranks))
        text = self._setup.batching.describe(step.num_shards, self._run.split_mode, num_processes)
        print_line(text + self._resume_note())

    def _resume_note(self) -> str:
        if self._resume and self._run.step:
            return "; the job's own state is used instead of resume_from_checkpoint, unless you pass --fresh"
        return ""

    def _finish(self, metrics: dict[str, float]) -> TrainOutput:
        trainer = self._trainer
        state = self._trainer.state
        counters = self._progress.counters
        loss = counters.total_loss / max(counters.num_losses, 1)
        metrics.update(total_flos=state.total_flos, train_loss=loss)
        internals.memory_tracker(trainer).stop_and_update_metrics(metrics)
        trainer.log(metrics)
        self.checkpoints.finish()
        trainer.control = trainer.callback_handler.end(self._args, state, trainer.control)
        return TrainOutput(state.global_step, loss, metrics)

    def _call_event(self, event: str, *values: object) -> None:
        trainer = self._trainer
        trainer.control = getattr(trainer.callback_handler, event)(self._args, trainer.state, trainer.control, *values)
        if name := self._run.find_undeclared_parameter():
            trainer._launch_mode.reject_unfreezing(name)


class BatchMetricsLoop(Loop):
    """The loop of a trainer that logs the means of its own metrics over the batches."""

    def _backward(self, step: Step, batch: Batch) -> None:
        metrics = self._compute_gradient(step, batch)
        if not self._is_split(step):
            step.gather(batch_metrics=[metrics])

    def _count_metrics(self, step: Step) -> None:
        """Give each batch that has a metric the same weight in the next log entry, as TRL does."""
        batches = step.gathered.get("batch_metrics", [])
        names = {name for metrics in batches for name in metrics}
        self._progress.counters.add({name: mean for name, mean in self._run.means.items() if name not in names})
        for metrics in batches:
            self._progress.counters.add(metrics)


def _needs_metric(scheduler: object) -> bool:
    return isinstance(scheduler, ReduceLROnPlateau) or type(scheduler).__name__ == "GreedyLR"
