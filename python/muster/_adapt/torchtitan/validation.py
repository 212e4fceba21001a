"""Runs torchtitan's validator through ``run.evaluate``, which divides its ranks' data among the groups."""

import copy
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import torch
from torch import Tensor
from torchtitan.components.loss import loss_metric_reduce_op

import muster
from muster._adapt.torchtitan.support import refuse

# The name of the weight of a slice among its metrics.
_TOKENS = "tokens"


class Validation:
    """Takes the place of the validator in the stock loop. ``log`` gets the arguments of ``log_validation``."""

    def __init__(self, run: muster.Run, trainer: Any, num_slices: int, log: Callable[..., None]) -> None:
        self._run = run
        self._engine = trainer.engine
        self._validator = trainer.validator
        self._num_slices = num_slices
        self._log = log
        if self._validator.config.steps == -1 and num_slices > 1:
            refuse("validator.steps=-1 with data parallelism", "set a number of steps")
        run.evaluate(range(num_slices), self._measure, every=None, batch_size=1, compute_metrics=self._combine)

    def should_validate(self, step: int) -> bool:
        """Request the validation, which then follows this step on all groups."""
        if self._validator.should_validate(step):
            self._run.request_evaluation()
        return False

    def _measure(self, numbers: Tensor) -> dict[str, float]:
        """Validate on one slice. The metrics are those of its shard, because the validator sums over the group."""
        validator = copy.copy(self._validator)
        validator.dp_world_size = self._num_slices
        validator.dp_rank = int(numbers)
        validator.dl_config = data = _CountedData(validator.dl_config)
        validator.metrics_processor = recorder = _Recorder(validator.metrics_processor)
        validator.validate(self._engine.model_parts, self._engine.num_completed_steps)
        recorder.processor.ntokens_since_last_log = recorder.ntokens_since_last_log
        return {_TOKENS: data.num_tokens, **recorder.metrics} if self._engine.pp_has_last_stage else {}

    def _combine(self, columns: dict[str, Tensor]) -> dict[str, float]:
        tokens = columns.pop(_TOKENS)
        metrics = {}
        for name, values in columns.items():
            operation = "sum" if name == "loss" else loss_metric_reduce_op(name)
            total = (values * tokens).sum() / tokens.sum() if operation == "sum" else getattr(torch, operation)(values)
            metrics[name] = float(total)
        extra_metrics = {name: value for name, value in metrics.items() if name != "loss"}
        self._log(loss=metrics["loss"], step=self._engine.num_completed_steps, extra_metrics=extra_metrics)
        return metrics


class _CountedData:
    """The configuration of a validation loader, which counts the tokens that the validator reads."""

    def __init__(self, config: Any) -> None:
        self._config = config
        self.max_num_documents = config.max_num_documents
        self.num_tokens = 0

    def build(self, **options: Any) -> Iterator[Any]:
        with closing(self._config.build(**options)) as loader:
            for microbatch in loader:
                self.num_tokens += int(microbatch.loss_token_counts.reshape(-1)[0])
                yield microbatch


class _Recorder:
    """Keeps the metrics of one shard away from the logs."""

    def __init__(self, processor: Any) -> None:
        self.processor = processor
        self.reset = processor.reset
        self.ntokens_since_last_log = 0
        self.metrics: dict[str, float] = {}

    def log_validation(self, loss: float, step: int, extra_metrics: dict[str, float]) -> None:
        self.metrics = {"loss": loss, **extra_metrics}
