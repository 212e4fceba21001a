"""Derives the results in a model card from ``log_history``, which every rank has, and which survives a restart."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from muster.transformers._evaluation import PREFIX

if TYPE_CHECKING:
    from muster.sentence_transformers._trainer import TrainerMixin

# The primary metric and all metrics of each evaluator, by its position, class and name.
MetricNames = dict[str, tuple[str | None, list[str]]]


class ModelCard:
    """The training log and the evaluators' tables in a trainer's model card."""

    def __init__(self, trainer: "TrainerMixin") -> None:
        self._trainer = trainer
        self._data = trainer.model.model_card_data
        self._evaluators = {
            f"{number} {type(evaluator).__name__} {getattr(evaluator, 'name', '')}": evaluator
            for number, evaluator in enumerate(_nested(trainer.evaluator))
        }
        self._earlier_rows = list(self._data.training_logs)
        # An evaluator chooses these names when it runs, which it does on only one rank.
        self.names: MetricNames = {}

    def local_names(self) -> MetricNames:
        """Return the names of the evaluators that have run in this process."""
        return {
            label: (getattr(evaluator, "primary_metric", None), list(results))
            for label, evaluator in self._evaluators.items()
            for known, results in self._data.eval_results_dict.items()
            if known is evaluator
        }

    def rebuild(self, saved: MetricNames) -> None:
        """Replace the results of this call of ``train``."""
        self.names = {**self.local_names(), **saved, **self.names}
        history = self._trainer.state.log_history
        datasets = self._trainer.eval_dataset
        columns = {"loss": "Training Loss", "eval_loss": "Validation Loss"}
        if isinstance(datasets, dict):
            columns.update({f"{PREFIX}{name}_loss": f"{name} loss".replace("_", " ") for name in datasets})
        latest = {key: value for entry in history for key, value in entry.items()}
        for label, evaluator in self._evaluators.items():
            primary, names = self.names.get(label, (None, []))
            if results := {name: latest[_key(name)] for name in names if _key(name) in latest}:
                self._data.eval_results_dict[evaluator] = results
            if primary:
                columns[_key(primary)] = primary
                evaluator.primary_metric = primary
        rows: dict[int, dict[str, Any]] = {}
        for entry in history:
            if values := {title: entry[key] for key, title in columns.items() if key in entry}:
                rows.setdefault(entry["step"], {"Epoch": entry.get("epoch"), "Step": entry["step"]}).update(values)
        self._data.training_logs = [*self._earlier_rows, *rows.values()]


def _key(name: str) -> str:
    return PREFIX + name.removeprefix(PREFIX)


def _nested(evaluator: Any) -> Iterator[Any]:
    for inner in getattr(evaluator, "evaluators", ()):
        yield from _nested(inner)
    yield evaluator
