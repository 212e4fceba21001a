"""Combines the metrics and the tables of completions that TRL records for each shard into those of a whole step."""

import math
from collections import defaultdict, deque
from collections.abc import Iterator
from functools import partial
from typing import Any

from torch import Tensor
from trl import GRPOTrainer
from trl.trainer.utils import nanstd

from muster.transformers._evaluation import TrainerEvaluator
from muster.transformers._internals import TRL
from muster.trl import _internals as internals

strip_images_from_messages = TRL.find("trl.trainer.utils", "strip_images_from_messages")


class GrpoEvaluator(TrainerEvaluator):
    """An evaluator that also sends its last completions to all ranks, for ``log_completions``."""

    def compute(self, chunk: int) -> Any:
        args = self._trainer.args
        set_table(self._trainer, [])
        output = super().compute(chunk)
        # The table holds one generation batch, and every chunk has at least one row.
        is_logged = self.num_chunks - chunk <= args.generation_batch_size
        return output, get_table(self._trainer) if is_logged else []

    def combine(self, values: list[Any]) -> dict[str, float]:
        set_table(self._trainer, [row for _, rows in values for row in rows])
        return super().combine([output for output, _ in values])


def step_metrics(
    trainer: GRPOTrainer, batches: list[tuple[int, dict[str, float]]], rewards: Tensor
) -> dict[str, float]:
    """Return a step's metrics, given those of each generation and batch with its number of rows, and all rewards."""
    columns = defaultdict(list)
    for num_rows, metrics in batches:
        for name, value in metrics.items():
            weight = float(num_rows)
            if name.startswith("completions/") and name.endswith("_terminated_length"):
                weight = round(num_rows * (1 - metrics["completions/clipped_ratio"]))
            if not math.isnan(value):
                columns[name].append((value, weight))
    combined = {name: _combine(name, column) for name, column in columns.items()}
    by_name = defaultdict(list)
    for name, statistic in _reward_statistics(trainer, rewards):
        if not statistic.isnan():
            # Several functions may have the same name.
            by_name[name].append((float(statistic), 1.0))
    return {**combined, **{name: _combine(name, column) for name, column in by_name.items()}}


def get_table(trainer: GRPOTrainer) -> list[dict[str, Any]]:
    """Return the rows of the trainer's table of completions, if it is logged."""
    if not trainer.log_completions:
        return []
    logs = internals.completion_logs(trainer)
    rows = [
        {"prompt": strip_images_from_messages(prompt), "completion": completion, "advantages": advantage}
        for prompt, completion, advantage in zip(logs["prompt"], logs["completion"], logs["advantages"], strict=True)
    ]
    for number, row in enumerate(rows):
        for key in ("rewards", "extra"):
            row[key] = {name: values[number] for name, values in logs[key].items()}
    return rows


def set_table(trainer: GRPOTrainer, rows: list[dict[str, Any]]) -> None:
    """Replace the trainer's table with rows from :func:`get_table`."""
    column = partial(deque[Any], maxlen=trainer.args.generation_batch_size)
    for key in ("prompt", "completion", "advantages"):
        internals.completion_logs(trainer)[key] = column(row[key] for row in rows)
    for key in ("rewards", "extra"):
        names = dict.fromkeys(name for row in rows for name in row[key])
        internals.completion_logs(trainer)[key] = defaultdict(
            column, {name: column(row[key].get(name) for row in rows) for name in names}
        )


def _combine(name: str, column: list[tuple[float, float]]) -> float:
    values = [value for value, weight in column if weight]
    if not values:
        return 0.0
    if name.startswith("completions/min_"):
        return min(values)
    if name.startswith("completions/max_"):
        return max(values)
    return sum(value * weight for value, weight in column) / sum(weight for _, weight in column)


def _reward_statistics(trainer: GRPOTrainer, rewards: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Yield the statistics of a matrix with one column per function. NaN means that a function did not apply."""
    for name, values in zip(trainer.reward_func_names, rewards.T, strict=True):
        yield f"rewards/{name}/mean", values.nanmean()
        yield f"rewards/{name}/std", nanstd(values)
    totals = (rewards * trainer.reward_weights.cpu()).nansum(dim=1).masked_fill(rewards.isnan().all(dim=1), math.nan)
    yield "reward", totals.nanmean()
    yield "reward_std", nanstd(totals)
