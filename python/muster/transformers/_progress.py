"""The trainer's part of the training state. It must be identical on all ranks, so it holds no timings."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import transformers
from accelerate import Accelerator
from transformers.trainer_callback import CallbackHandler, ExportableState

from muster._adapter.attributes import AttributeTracker
from muster._adapter.owners import Roots
from muster._data.samples import unwrap_all
from muster._loop.step import Step
from muster._serialize import dumps, loads
from muster._state.journal import Journal
from muster._types import Batch, StateDict
from muster.transformers import _internals as internals
from muster.transformers import _trl
from muster.transformers._history import PackedHistory
from muster.transformers._output_dir import OutputDir

_FRAMEWORK_TYPES = (
    transformers.Trainer,
    transformers.TrainingArguments,
    transformers.TrainerState,
    transformers.TrainerControl,
    transformers.TrainerCallback,
    CallbackHandler,
    Accelerator,
)

_STATE_FIELDS = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)


@dataclass
class Counters:
    """The variables of the training loop."""

    # The total and the number of values of each metric since the last log entry.
    recent: dict[str, tuple[float, int]] = field(default_factory=dict)
    # The values of the last update that the next log entry includes.
    latest: dict[str, float] = field(default_factory=dict)
    total_loss: float = 0.0
    num_losses: int = 0
    # The epoch of the next step, and its index in that epoch.
    position: tuple[int, int] = (0, 0)
    # Whether the last step was the last of its epoch, or None once `on_epoch_end` has been sent.
    ends_epoch: bool | None = None
    # The step of the last checkpoint in `output_dir`, which rank 0 is responsible for writing.
    saved_step: int | None = None

    def add(self, means: dict[str, float]) -> None:
        """Add the metrics of a step."""
        for name, value in means.items():
            total, count = self.recent.get(name, (0.0, 0))
            self.recent[name] = total + value, count + 1
        if "loss" in means:
            self.total_loss += means["loss"]
            self.num_losses += 1

    def take_logs(self) -> dict[str, float]:
        """Return the values for a log entry, and start a new interval."""
        logs = {name: total / count for name, (total, count) in self.recent.items()}
        logs.update(self.latest)
        self.recent = {}
        self.latest = {}
        return logs


class Progress:
    """Saves a trainer's ``state``, ``control`` and callbacks, and the loop's counters, as part of a ``Run``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._history = PackedHistory(trainer._profile)
        self.journal = Journal()
        self.counters = Counters()
        self.num_loads = 0
        self._output_dir = OutputDir(trainer.args)

    def track_attributes(self, loader: Any, warn: Callable[[str, str], None]) -> None:
        """Save the attributes that change from now on. Call this after ``on_train_begin``, before creating the run."""
        trainer = self._trainer
        callbacks = dict(self._trainer.callback_handler.named())
        validation = trainer.eval_dataset.values() if isinstance(trainer.eval_dataset, dict) else [trainer.eval_dataset]
        datasets = [part for each in (trainer.train_dataset, loader.dataset, *validation) for part in unwrap_all(each)]
        roots = Roots(
            trainer.model,
            callbacks,
            data=[trainer.data_collator, loader.collate_fn, *datasets],
            samplers=[loader.sampler, loader.batch_sampler],
            parts=[trainer.optimizer],
            lazy_settings=[getattr(trainer.model, "generation_config", None)],
            trainer=trainer,
            ignored_types=(*_FRAMEWORK_TYPES, type(trainer.lr_scheduler)),
            has_workers=loader.num_workers > 0,
        )
        self.attributes = AttributeTracker(
            self._extend_roots(roots),
            warn,
            trainer._reserve_bytes,
            notes=self._notes,
            exported=lambda: [each.state() for each in callbacks.values() if isinstance(each, ExportableState)],
        )
        self.appendix = self.attributes.appendix

    def micro_batches(self, step: Step) -> Iterator[Batch]:
        """Run the inner loop, in which the ranks also compare their attributes and agree on ``output_dir``."""
        for batch in self.attributes.micro_batches(step):
            self._output_dir.propose(step)
            yield batch
        self._output_dir.agree(step)

    def state_dict(self) -> StateDict:
        trainer = self._trainer
        values = {
            "state": {name: getattr(trainer.state, name) for name in _STATE_FIELDS},
            "history": self.journal.write(self._history.pack(trainer.state.log_history)),
            "control": vars(trainer.control),
            "callbacks": trainer.callback_handler.state_dict(),
            "counters": vars(self.counters),
            "num_tokens": internals.trl_num_tokens.get(trainer, 0),
        }
        if totals := trainer._profile.totals(trainer):
            values["totals"] = totals
        return values

    def load_state_dict(self, state_dict: StateDict) -> None:
        self._load(state_dict)
        self._load_notes(self.attributes.load(self.appendix.records))
        self.num_loads += 1

    def _extend_roots(self, roots: Roots) -> Roots:
        return roots

    def _notes(self) -> dict[str, Any]:
        """Return the saved values that may differ between ranks."""
        return {"output_dir": self._output_dir.choice}

    def _load_notes(self, notes: dict[str, Any]) -> None:
        self._output_dir.load(notes.get("output_dir"))

    def _load(self, state_dict: StateDict) -> None:
        trainer = self._trainer
        history = self._history.unpack(self.journal.read(state_dict["history"]))
        vars(trainer.state).update(state_dict["state"], log_history=history)
        vars(trainer.control).update(state_dict["control"])
        trainer.callback_handler.load_state_dict(state_dict["callbacks"])
        self.counters = Counters(**state_dict["counters"])
        if _trl.has_metrics(trainer):
            internals.trl_num_tokens.set(trainer, state_dict["num_tokens"])
        if "totals" in state_dict:
            trainer._profile.set_totals(trainer, state_dict["totals"])

    @contextmanager
    def discarding_changes(self) -> Iterator[None]:
        """Undo the changes of code that runs on only one rank."""
        saved = dumps(self.state_dict())
        with self.attributes.repeating_hooks():
            yield
            self._load(loads(saved))

    def resume(self, loaded: transformers.TrainerState, extra_state: StateDict) -> None:
        """Resume from a checkpoint's ``TrainerState``, and from its :meth:`extra_state` if it has one."""
        self._load({**self.state_dict(), **extra_state, "history": (0, 0)})
        if "attributes" in extra_state:
            self.attributes.load(extra_state["attributes"])
        names = (*_STATE_FIELDS, "log_history", "stateful_callbacks")
        vars(self._trainer.state).update({name: getattr(loaded, name) for name in names})
        self.counters.saved_step = None

    def extra_state(self) -> StateDict:
        """Return the values that a stock checkpoint lacks, and that a run needs in order to resume exactly."""
        values = {key: value for key, value in self.state_dict().items() if key not in ("state", "history")}
        return {**values, "attributes": self.attributes.records()}
