"""One training step: runs Lightning's batch hooks and updates its counters around the loop over micro-batches.

Each rank computes only some of the micro-batches. Their side effects, such as logged values, are recorded, and every
rank then replays all records.
"""

from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor

from muster._adapter import shard_rank
from muster._adapter.dataset_cursor import DatasetCursor
from muster._adapter.run import AdapterRun
from muster._adapter.splitting import SplitMode, Splitting
from muster._data.loader_parts import first_base
from muster._loop.step import Step
from muster._serialize import dumps, loads
from muster._tensors.dtensor import whole
from muster._types import Batch
from muster._warnings import refusal_error
from muster.lightning import _internals as internals
from muster.lightning._attributes import Snapshot
from muster.lightning._data import TrainingData
from muster.lightning._effects import Record, StepEffects
from muster.lightning._hooks import call_hooks, needs_outputs_and_batches, to_device
from muster.lightning._logs import LogEntry
from muster.lightning._merge import Merger, UnmergeableError, weighted_mean
from muster.lightning._packing import pack_placed, unpack_placed
from muster.lightning._support import refuse

# The key in `training_step`'s result that holds the number that the loss was divided by.
DENOMINATOR = "loss_denominator"


class TrainingStep:
    """One optimizer step over ``accumulate_grad_batches`` batches.

    The start hooks of the first batch run before the gradients are computed. All other hooks run afterwards, in
    Lightning's order.
    """

    def __init__(
        self,
        trainer: Trainer,
        run: AdapterRun,
        data: TrainingData,
        effects: StepEffects,
        cursor: DatasetCursor | None,
    ) -> None:
        self._trainer = trainer
        self._run = run
        self._data = data
        self._effects = effects
        self._cursor = cursor
        # The batches of the current step for the hooks, if they had to be read in sequence.
        self._hook_batches: list[Batch] = []
        self._loop = trainer.fit_loop.epoch_loop
        self._optimization = self._loop.automatic_optimization
        self._needs_outputs, self._needs_batches = needs_outputs_and_batches(trainer, "train")
        self._sizes: list[int] = []
        self._batch: Batch = None

    def begin(self, step: Step) -> None:
        """Start the first batch."""
        callbacks = self._trainer.checkpoint_callbacks if self._run.is_optimizer_sharded else []
        if not all(getattr(callback, "save_weights_only", True) for callback in callbacks):
            raise refusal_error(
                "Lightning's checkpoints cannot have a sharded optimizer state; pass ModelCheckpoint(save_weights_only="
                "True), because Muster's own checkpoints have the whole state, or run without --shard-optimizer"
            )
        self._sizes = self._data.sizes()
        if self._cursor and self._needs_batches:
            numbers = range(len(self._sizes))
            self._hook_batches = self._cursor.without_moving(lambda: [*map(self._data.read_batch, numbers)])
        self._begin_batch(step, 0)

    def splitting(self, step: Step) -> Splitting:
        """Describe how the run's shards would split a batch."""
        trainer = self._trainer
        layout = self._data.layout
        return Splitting(
            batches_per_step=layout.batches_per_step,
            num_parts=layout.num_parts(step.num_shards),
            shards=trainer._shards,
            backward=self._trial_backward,
            owners=[*self._effects.attributes.owners.values(), first_base(trainer.train_dataloader).collate_fn],
            reading=self._effects.tracker.reading,
            scaling_advice="To match DDP on N devices, set accumulate_grad_batches=N",
            loss_advice=f' For a mean over n tokens, return {{"loss": loss, "{DENOMINATOR}": n}} from training_step.',
        )

    def compute(self, step: Step) -> None:
        """Compute the gradient of the step."""
        internals.zero_grad(self._optimization, 0, self._trainer.optimizers[0])
        first_index = self._loop.batch_idx
        progress = self._loop.batch_progress
        for number, batch in self._effects.tracker.micro_batches(step):
            progress.is_last_batch = self._is_last_batch(step, number)
            with shard_rank.computing(self._trainer._launch_mode.replica_of(step.shard, step.num_shards)):
                record = self._compute_micro_batch(step, number, first_index + number, batch)
            step.gather(records=[dumps(record)])
        progress.is_last_batch = self._is_last_batch(step, 0)

    def update(self, step: Step) -> bool:
        """Replay and end all batches, with the optimizer's step in the last one. Returns whether to validate."""
        if self._cursor:
            self._cursor.advance()
        records = [loads(data) for data in step.gathered["records"]]
        losses = []
        should_validate = False
        # This was logged for spike detection. The reported loss is averaged as in Lightning.
        self._run.means.pop("loss", None)
        # As in Lightning, this hook runs after the forward pass. If it changed the weights any earlier, an interrupted
        # step would apply the change twice.
        internals.before_zero_grad(self._optimization, self._trainer.optimizers[0])
        for number in range(len(self._sizes)):
            if number:
                self._begin_batch(step, number)
            losses += self._end_batch([record for record in records if record["batch"] == number])
            should_validate |= internals.should_validate(self._loop, None)
        if losses:
            self._run.means.setdefault("loss", sum(losses) / len(losses))
        return should_validate

    def _is_last_batch(self, step: Step, number: int) -> bool:
        return step.ends_epoch and number + 1 == len(self._sizes)

    def _begin_batch(self, step: Step, number: int) -> None:
        trainer = self._trainer
        progress = self._loop.batch_progress
        progress.is_last_batch = self._is_last_batch(step, number)
        if self._needs_batches:
            with self._effects.tracker.reading():
                batch = self._hook_batches[number] if self._cursor else self._data.read_batch(number)
            self._batch = to_device(trainer, batch)
        progress.increment_ready()
        internals.logger_connector(trainer).on_batch_start(self._batch)
        before = Snapshot.of(self._batch)
        if call_hooks(trainer, "on_train_batch_start", self._batch, self._loop.batch_idx) == -1:
            refuse("returning -1 from on_train_batch_start", "every epoch reads all batches; use limit_train_batches")
        if any(before.changes(self._batch)):
            refuse(
                "changing the batch in on_train_batch_start",
                "training_step reads its micro-batch separately; use on_after_batch_transfer",
            )
        progress.increment_started()

    def _compute_micro_batch(self, step: Step, number: int, index: int, batch: Batch) -> Record:
        size = step.num_samples
        with self._effects.record("training_step") as record, torch.enable_grad():
            loss, extra = self._forward(batch, index)
            denominator = None if self._run.split_mode is SplitMode.BY_SAMPLES else extra.get(DENOMINATOR)
            weight = self._weigh(step, number, 0 if loss is None else denominator)
            if loss is not None:
                self._backward(loss)
        record.update(batch=number, size=size, weight=weight, loss=None if loss is None else whole(loss.detach()))
        if loss is not None:
            self._run.log(loss=record["loss"])
        record["extra"] = pack_placed("the result of training_step", extra if self._needs_outputs else {})
        return record

    def _trial_backward(self, batch: Batch, num_samples: int) -> tuple[float, float]:
        """Compute a gradient outside of training. Returns the loss, and its weight within its batch."""
        with self._effects.record("training_step"), torch.enable_grad():
            loss, extra = self._forward(batch, self._loop.batch_idx)
            if loss is None:
                return 0.0, 0.0
            self._backward(loss)
        return float(loss.detach()), float(extra.get(DENOMINATOR, num_samples))

    def _forward(self, batch: Batch, index: int) -> tuple[Tensor | None, dict[str, Any]]:
        """Call ``training_step``. Returns its loss, and the rest of its result."""
        internals.results(self._loop).batch = batch = to_device(self._trainer, batch)
        arguments = internals.hook_arguments(self._loop, OrderedDict(), batch, index).values()
        output = internals.call_strategy_hook(self._trainer, "training_step", *arguments)
        extra = self._optimization.output_result_cls.from_training_step_output(output).extra
        return output["loss"] if isinstance(output, Mapping) else output, extra

    def _backward(self, loss: Tensor) -> None:
        trainer = self._trainer
        module = self._trainer.lightning_module
        # Lightning divides by accumulate_grad_batches even if the last step of an epoch has fewer batches.
        share = len(self._sizes) / trainer.accumulate_grad_batches
        scaled = trainer.precision_plugin.pre_backward(loss if share == 1 else loss * share, module)
        trainer.precision_plugin.backward(scaled, module, trainer.optimizers[0])

    def _weigh(self, step: Step, number: int, denominator: float | Tensor | None) -> float:
        """Set the weight of a micro-batch in the gradient. Returns its weight within its batch."""
        per_step = self._trainer.accumulate_grad_batches
        size = step.num_samples
        is_split = self._data.layout.num_parts(self._data.num_shards) > 1
        if is_split and per_step == 1:
            weight = float(size if denominator is None else denominator)
            step.weigh(weight)
            return weight
        if is_split and denominator:
            raise refusal_error(
                f"training_step returns {DENOMINATOR}, but {step.num_shards} shards split each of the {per_step}"
                f" accumulated batches, whose totals are then unknown; use {per_step} shards, which keep them whole",
                RuntimeError,
            )
        # Every batch counts equally, whatever its size.
        step.weigh(size * self._sizes[0] / self._sizes[number] if is_split else self._sizes[0])
        return size

    def _end_batch(self, records: list[Record]) -> list[float]:
        """Run the rest of a batch's hooks. Returns its loss, if it has one."""
        trainer = self._trainer
        loop = self._loop
        connector = internals.logger_connector(self._trainer)
        sizes = [record["size"] for record in records]
        merger = Merger(sizes, self._data.layout.batch_size, trainer._launch_mode.has_whole_batches)
        with_loss = [record for record in records if record["loss"] is not None]
        output = {}
        losses = []
        if with_loss:
            values = [float(record["loss"]) for record in with_loss]
            losses.append(weighted_mean(values, [record["weight"] for record in with_loss]))
            merger.remember(values, losses[0])
            loss = with_loss[0]["loss"].new_tensor(losses[0]) / trainer.accumulate_grad_batches
            output["loss"] = loss.to(trainer.lightning_module.device)
        weights = [record["weight"] if with_loss else record["size"] for record in records]
        self._report(self._effects.replay(records, weights, merger), is_split=merger.is_split)
        output.update(self._extra_outputs(records, merger))
        if not internals.should_accumulate(loop):
            self._step_optimizer(output.get("loss"))
        loop.batch_progress.increment_processed()
        loop.update_lr_schedulers("step", update_plateau_schedulers=False)
        if internals.is_last_batch(loop):
            loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        call_hooks(trainer, "on_train_batch_end", output, self._batch, loop.batch_idx)
        connector.on_batch_end()
        loop.batch_progress.increment_completed()
        connector.update_train_step_metrics()
        return losses

    def _extra_outputs(self, records: list[Record], merger: Merger) -> dict[str, Any]:
        """Return the batch's result of ``training_step``, without the loss."""
        output = {}
        extras = [unpack_placed(record["extra"], self._trainer.lightning_module.device) for record in records]
        for key in extras[0]:
            with suppress(UnmergeableError):
                output[key] = merger.merge([extra.get(key) for extra in extras])
        return output

    def _step_optimizer(self, loss: Tensor | None) -> None:
        was_called = False

        def closure() -> Tensor | None:
            nonlocal was_called
            if was_called:
                refuse("an optimizer that evaluates its closure twice", "a step computes one gradient")
            was_called = True
            call_hooks(self._trainer, "on_after_backward")
            return loss

        internals.step_optimizer(self._optimization, self._loop.batch_idx, closure)

    def _report(self, entries: list[LogEntry], is_split: bool) -> None:
        """Pass a batch's logged values to the job's events and dashboard."""
        for entry in entries:
            is_metric = isinstance(entry.value, str)
            value = (
                internals.metric_batch_value(self._effects.metrics.by_name[entry.value])
                if isinstance(entry.value, str)
                else entry.value
            )
            if is_metric and not entry.options["on_step"]:
                continue
            if isinstance(value, Tensor) and value.numel() == 1:
                self._run.means[entry.name] = float(value)
            if is_split and not is_metric and entry.options["reduce_fx"] == "mean":
                self._run.warnings.check_metric_names([entry.name], "pass a torchmetrics object to self.log")
