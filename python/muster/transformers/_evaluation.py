"""Evaluation during training, with the batches of the validation sets divided among the ranks."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from numbers import Real
from statistics import fmean
from typing import Any

import numpy as np
import torch
import transformers
from torch.utils.data import IterableDataset
from transformers.trainer_pt_utils import EvalLoopContainer
from transformers.trainer_utils import denumpify_detensorize

from muster._adapter import shard_rank
from muster._data.bypass import Bypass
from muster._data.loader import Batches
from muster._serialize import dumps
from muster.transformers import _internals as internals
from muster.transformers import _trl
from muster.transformers._batches import plain_loader, to_device
from muster.transformers._history import is_timing
from muster.transformers._methods import needed
from muster.transformers._process import warn

PREFIX = "eval_"

# The limit on the estimated size of all outputs. It is only a quarter of what ranks can exchange, because the estimate
# is based on a single batch.
_MAX_ESTIMATED_BYTES = 64 << 20


@dataclass(frozen=True)
class _ValidationSet:
    # The prefix of this set's metric names, which follows `PREFIX`.
    prefix: str
    batches: Batches


class TrainerEvaluator:
    """An ``Evaluator`` that assigns each batch to one rank. If that is impossible, one rank evaluates them all.

    The names of its metrics lack the ``eval_`` prefix, so that the dashboard pairs them with the training metrics.
    """

    # The other packages whose `evaluate` and `evaluation_loop` this class reproduces.
    _known_packages: tuple[str, ...] = ("trl",)

    def __init__(
        self, trainer: transformers.Trainer, ignore_keys: list[str] | None, finish: Callable[[dict[str, float]], None]
    ) -> None:
        self._trainer = trainer
        self._ignore_keys = ignore_keys
        self._finish = finish
        self._sets: list[_ValidationSet] = []
        self._chunks: list[tuple[Batches, int]] = []
        self._dropped: set[str] = set()
        # Without a strategy, only a callback can request an evaluation.
        if trainer.args.eval_strategy != "no" and (reason := self._plan_chunks()):
            self._sets = []
            self._chunks = []
            warn(f"each evaluation runs on a single rank, because {reason}", kind="speed")
        self.num_chunks = len(self._chunks) or 1
        self.num_samples = sum(validation_set.batches.num_samples for validation_set in self._sets) or 1

    def compute(self, chunk: int) -> Any:
        # The metrics are those of one stock process, whichever rank computes a batch.
        with shard_rank.computing(0):
            return self._compute(chunk)

    def _compute(self, chunk: int) -> Any:
        if not self._chunks:
            return self._evaluate_locally()
        self._use_evaluation_weights()
        trainer = self._trainer
        output = self._predict(*self._chunks[chunk])
        trainer.callback_handler.on_prediction_step(trainer.args, trainer.state, transformers.TrainerControl())
        return output

    def combine(self, values: list[Any]) -> dict[str, float]:
        if not self._chunks:
            return values[0]
        metrics = {}
        outputs = iter(values)
        for validation_set in self._sets:
            found = self._metrics([next(outputs) for _ in range(len(validation_set.batches))])
            metrics.update({validation_set.prefix + name: value for name, value in found.items()})
        return metrics

    def finish(self, metrics: dict[str, float]) -> None:
        # The stock trainer keeps these weights until the next step, so a checkpoint of this step has them.
        self._use_evaluation_weights()
        self._finish(metrics)

    def _use_evaluation_weights(self) -> None:
        """Have a schedule-free optimizer put its averaged weights into the model."""
        if callable(switch := getattr(self._trainer.optimizer, "eval", None)):
            switch()

    def _plan_chunks(self) -> str | None:
        """Split the validation sets into chunks, or return the reason why they cannot be split."""
        trainer = self._trainer
        if found := needed(trainer, internals.EVALUATION_METHODS, self._known_packages):
            return f"{type(trainer).__name__} overrides {found[0].name}"
        if trainer.args.batch_eval_metrics:
            return "batch_eval_metrics keeps totals from batch to batch"
        keys = list(trainer.eval_dataset) if isinstance(trainer.eval_dataset, dict) else [None]
        for key in keys:
            loader = trainer.callback_handler.eval_dataloader = trainer.get_eval_dataloader(key)
            if (bypass := Bypass.of(plain_loader(loader))) is None:
                return f"{type(loader).__name__} has its own iteration"
            if isinstance(bypass.base.dataset, IterableDataset):
                return "the validation set is an IterableDataset"
            batches = Batches(bypass.base, trainer.args.seed, reads_all=True)
            self._sets.append(_ValidationSet("" if key is None else f"{key}_", batches))
            self._chunks += [(batches, index) for index in range(len(batches))]
        if trainer.compute_metrics is None or getattr(trainer.args, "predict_with_generate", False):
            return None
        trainer.model.eval()
        with torch.no_grad():
            chunk_size = max(len(dumps(self._predict(each.batches, index=0))) for each in self._sets)
        trainer.model.train()
        size = chunk_size * len(self._chunks)
        if size > _MAX_ESTIMATED_BYTES:
            return (
                f"compute_metrics needs about {size >> 20} MiB of outputs; reduce them in preprocess_logits_for_metrics"
            )
        return None

    def _predict(self, batches: Batches, index: int) -> dict[str, Any]:
        trainer = self._trainer
        inputs = to_device(trainer, batches.read(index))
        starts = batches.epoch(0).starts
        if is_seq2seq := isinstance(trainer, transformers.Seq2SeqTrainer):
            # `Seq2SeqTrainer.evaluate` passes its settings to `prediction_step` in this attribute.
            settings = {
                "max_length": trainer.args.generation_max_length,
                "num_beams": trainer.args.generation_num_beams,
            }
            internals.generation_options.set(
                trainer, {name: value for name, value in settings.items() if value is not None}
            )
        is_loss_only = trainer.compute_metrics is None or trainer.args.prediction_loss_only
        loss, logits, labels = trainer.prediction_step(
            trainer.model, inputs, is_loss_only, ignore_keys=self._ignore_keys
        )
        if logits is not None and trainer.preprocess_logits_for_metrics is not None:
            logits = trainer.preprocess_logits_for_metrics(logits, labels)
        # The stock Seq2SeqTrainer counts a short last batch like a full one.
        count = trainer.args.eval_batch_size if is_seq2seq else starts[index + 1] - starts[index]
        has_inputs = "inputs" in trainer.args.include_for_metrics
        return {
            "losses": None if loss is None else loss.float().repeat(count),
            "predictions": _to_builtin(logits),
            "label_ids": _to_builtin(labels),
            "inputs": inputs[getattr(trainer.model, "main_input_name", "input_ids")] if has_inputs else None,
            "extra": _trl.take_metrics(trainer, "eval"),
        }

    def _metrics(self, outputs: list[dict[str, Any]]) -> dict[str, float]:
        trainer = self._trainer
        args = self._trainer.args
        arrays = {}
        for name in ("losses", "predictions", "label_ids", "inputs"):
            container = EvalLoopContainer(args.eval_do_concat_batches)
            for output in outputs:
                if output[name] is not None:
                    container.add(output[name])
            arrays[name] = container.get_arrays()
        losses = arrays["losses"]
        metrics = {}
        if "loss" not in args.include_for_metrics:
            arrays["losses"] = None
        if (
            trainer.compute_metrics is not None
            and arrays["predictions"] is not None
            and arrays["label_ids"] is not None
        ):
            metrics.update(denumpify_detensorize(trainer.compute_metrics(transformers.EvalPrediction(**arrays))))
        # A batch may lack a metric, such as KTO's reward for desirable completions.
        extras = [output["extra"] for output in outputs]
        for name in dict.fromkeys(name for extra in extras for name in extra):
            metrics[name] = fmean(extra[name] for extra in extras if name in extra)
        if losses is not None:
            losses = np.concatenate(losses) if isinstance(losses, list) else losses
            is_finite = np.isfinite(losses)
            if args.logging_nan_inf_filter and is_finite.any():
                losses = losses[is_finite]
            metrics["loss"] = losses.mean()
        return self._numeric_metrics(metrics)

    def _evaluate_locally(self) -> dict[str, float]:
        with _without_events(self._trainer):
            metrics = self._trainer.evaluate(ignore_keys=self._ignore_keys)
        return self._numeric_metrics({**metrics, **_trl.take_metrics(self._trainer, "eval")})

    def _numeric_metrics(self, metrics: Mapping[str, Any]) -> dict[str, float]:
        """Return the metrics that all ranks can share."""
        for name, value in metrics.items():
            if not isinstance(value, Real) and name not in self._dropped:
                self._dropped.add(name)
                warn(
                    f"the metric {name!r} is not a number, so evaluations during training leave it out", kind="service"
                )
        return {
            name.removeprefix(PREFIX): float(value)
            for name, value in metrics.items()
            if isinstance(value, Real) and not _is_resource_metric(name)
        }


def _is_resource_metric(name: str) -> bool:
    return is_timing(name) or "_mem_" in name


def _to_builtin(value: object) -> Any:
    """Replace ``ModelOutput`` and other containers, which cannot be sent to another rank, with built-in ones."""
    if isinstance(value, Mapping):
        return {key: _to_builtin(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        items = [_to_builtin(item) for item in value]
        return items if isinstance(value, list) else tuple(items)
    return value


@contextmanager
def _without_events(trainer: transformers.Trainer) -> Iterator[None]:
    """Keep ``trainer.evaluate`` from changing the state. All ranks log its metrics and send its events later."""
    control = trainer.control
    trainer.control = transformers.TrainerControl()
    trainer.log = lambda *_, **__: None
    try:
        with trainer.callback_handler.muted():
            yield
    finally:
        trainer.control = control
        del trainer.log
