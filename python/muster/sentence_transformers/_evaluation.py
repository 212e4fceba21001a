"""Evaluation during training: one rank runs the trainer's ``evaluator``, and all share the validation batches."""

import uuid
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import nn

from muster._adapter.overrides import overriding
from muster._data.loader import Batches
from muster.sentence_transformers._losses import take_components
from muster.transformers._evaluation import TrainerEvaluator

if TYPE_CHECKING:
    from muster.sentence_transformers._trainer import TrainerMixin


class EncoderEvaluator(TrainerEvaluator):
    """Puts the trainer's ``evaluator`` in the first chunk, because it usually takes longest."""

    _known_packages = ("sentence_transformers",)

    def __init__(
        self, trainer: "TrainerMixin", ignore_keys: list[str] | None, finish: Callable[[dict[str, float]], None]
    ) -> None:
        super().__init__(trainer, ignore_keys, finish)
        self.num_chunks = 1 + len(self._chunks)

    def compute(self, chunk: int) -> Any:
        trainer = self._trainer
        metrics = {}
        trainer.accum_loss_components["eval"].clear()
        if chunk:
            return super().compute(chunk - 1)
        if not self._chunks:
            with overriding(trainer, _evaluates_alone=True):
                metrics = self._evaluate_locally()
        elif trainer.evaluator is not None:
            self._use_evaluation_weights()
            state = trainer.state
            folder = trainer.args.output_dir
            found = run_evaluator(trainer.evaluator, folder, trainer.model, epoch=state.epoch, steps=state.global_step)
            metrics = self._numeric_metrics(found if isinstance(found, dict) else {"evaluator": found})
        return metrics, trainer._model_card.local_names()

    def combine(self, values: list[Any]) -> dict[str, float]:
        (metrics, self._trainer._model_card.names), *outputs = values
        return {**super().combine(outputs), **metrics} if outputs else metrics

    def _plan_chunks(self) -> str | None:
        return None if self._trainer.eval_dataset is None else super()._plan_chunks()

    def _predict(self, batches: Batches, index: int) -> dict[str, Any]:
        output = super()._predict(batches, index)
        # The stock trainer assumes that all batches but the last are full, whatever the batch sampler yields.
        count = self._trainer.args.eval_batch_size
        if index + 1 == len(batches):
            count = len(batches.loader.dataset) % count or count  # type: ignore[arg-type]
        if output["losses"] is not None:
            output["losses"] = output["losses"][0].repeat(count)
        output["extra"].update({name: float(mean) for name, mean in take_components(self._trainer, "eval")})
        return output


def run_evaluator(evaluator: Any, output_dir: str | None, model: nn.Module, **arguments: Any) -> Any:
    """Call an evaluator. If this repeats an interrupted evaluation, its CSV files still get only one row."""
    if output_dir is None:
        return evaluator(model, **{**arguments, "output_path": None})
    folder = Path(output_dir, "eval")
    folder.mkdir(parents=True, exist_ok=True)
    for path in folder.glob("*.csv"):
        # Evaluators write the header only to a new file.
        if not path.stat().st_size:
            path.unlink(missing_ok=True)
    metrics = evaluator(model, **{**arguments, "output_path": str(folder)})
    for path in folder.glob("*.csv"):
        _remove_repeated_row(path)
    return metrics


def _remove_repeated_row(path: Path) -> None:
    """Remove the earlier copies of the last row. A copy may lack the columns that sparse evaluators append."""
    with path.open("rb") as file:
        header = file.readline()
        rows = file.readlines() if header.startswith(b"epoch,steps,") else []
    kept = [row for row in rows[:-1] if row != rows[-1] and not rows[-1].startswith(row.rstrip() + b",")]
    if len(kept) + 1 < len(rows):
        staging = path.with_name(f".{uuid.uuid4().hex}")
        staging.write_bytes(b"".join([header, *kept, rows[-1]]))
        staging.replace(path)
