"""The state of a Lightning trainer between two steps, which ``muster.Run`` saves along with the model.

This state must be identical on all ranks. Values that may depend on the clock or the rank are in its appendix.
"""

import os
import re
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint, ProgressBar
from lightning.pytorch.utilities import move_data_to_device

from muster._serialize import loads
from muster._tensors import traversal
from muster._types import StateDict
from muster.lightning import _internals as internals
from muster.lightning._checkpoints import Checkpoints
from muster.lightning._datasets import datasets_of
from muster.lightning._earlier import load_attributes, timer_owners
from muster.lightning._effects import StepEffects
from muster.lightning._packing import pack
from muster.lightning._validation import Validation


class Progress:
    """The state that a restarted process needs in order to resume, besides the model, optimizer and schedulers."""

    def __init__(
        self, trainer: Trainer, effects: StepEffects, checkpoints: Checkpoints, validation: Validation | None
    ) -> None:
        self._trainer = trainer
        self._effects = effects
        self._validation = validation
        self._checkpoints = checkpoints
        self.appendix = effects.tracker.appendix
        effects.tracker.notes = self._notes
        self._parts: dict[str, Any] = {
            "attributes": effects.attributes,
            "metrics": effects.metrics,
            "checkpoints": checkpoints,
        }
        self._epoch_loop = loop = trainer.fit_loop.epoch_loop
        self._counters = [
            trainer.fit_loop.epoch_progress,
            loop.batch_progress,
            loop.scheduler_progress,
            loop.automatic_optimization.optim_progress,
            loop.val_loop.batch_progress,
        ]
        self._stateful = {callback.state_key: callback for callback in trainer.callbacks}
        if trainer.datamodule is not None:
            self._stateful[type(trainer.datamodule).__name__] = trainer.datamodule
        self._monitored = _monitored_names(trainer)
        self.is_in_epoch = False
        # Whether `trainer.should_stop` has taken effect.
        self.has_stopped = False

    @property
    def is_validating(self) -> bool:
        """Whether a validation has begun, but not finished."""
        return self._validation is not None and self._validation.modes is not None

    def describe(self) -> str:
        """Return the names of the user's values in the training state, for error messages."""
        stateful = [f"{type(part).__name__}.state_dict()" for part in self._stateful.values() if part.state_dict()]
        logged = [f"self.log({name!r})" for name in sorted(self._trainer.callback_metrics) if self._is_shared(name)]
        return ", ".join(["trainer.should_stop", "the learning rate", *stateful, *logged])

    def state_dict(self) -> StateDict:
        trainer = self._trainer
        loop = self._epoch_loop
        stateful = ((key, part, part.state_dict()) for key, part in self._stateful.items())
        return {
            **{name: part.state_dict() for name, part in self._parts.items()},
            "counters": [counter.state_dict() for counter in self._counters],
            "num_logged_steps": internals.num_logged_steps(loop),
            "should_stop": bool(trainer.should_stop),
            "has_stopped": self.has_stopped,
            "is_in_epoch": self.is_in_epoch,
            "is_first_batch": internals.is_first_batch(internals.logger_connector(trainer)),
            "modes": [module.training for module in traversal.modules(trainer.lightning_module)],
            "validation": (
                (self._validation.step, self._validation.modes) if self._validation else (-1, None),
                internals.module_modes(loop.val_loop).mode if self.is_validating else {},
                internals.has_validated(loop.val_loop),
                sorted(internals.batches_per_loader(loop.val_loop).items()),
            ),
            **self._logged(self._is_shared),
            "stateful": {
                key: pack(f"{type(part).__name__}.state_dict()", state) for key, part, state in stateful if state
            },
        }

    def _notes(self) -> dict[str, Any]:
        """Return the values that may differ between ranks."""
        return {
            **self._logged(lambda name: not self._is_shared(name)),
            "logged_by_hooks": sorted(self._effects.logged_by_hooks),
            "requests": self._checkpoints.requests(),
        }

    def load_state_dict(self, state: StateDict) -> None:
        self._load(state)
        if self.is_in_epoch:
            # Progress bars and open files are not saved. Rerun the epoch-start hooks that later hooks rely on.
            parts = [part for part in self._trainer.callbacks if isinstance(part, ProgressBar)]
            parts += self._effects.tracker.incomplete_roots()
            if "datasets" in state:
                parts += timer_owners([*self._trainer.callbacks, self._trainer.lightning_module])
            groups = [(group, dict(group)) for group in self._trainer.optimizers[0].param_groups]
            self._trainer.training = True
            self._repeat_hooks(parts, "on_train_epoch_start")
            if self.is_validating:
                self._trainer.validating = True
                self._repeat_hooks(parts, "on_validation_start", "on_validation_epoch_start")
            for group, settings in groups:
                group.update(settings)
            self._load(state)

    def _load(self, state: StateDict) -> None:
        trainer = self._trainer
        loop = self._epoch_loop
        connector = internals.logger_connector(self._trainer)
        module = trainer.lightning_module
        for key, data in state["stateful"].items():
            if key in self._stateful:
                _load_part(self._stateful[key], loads(data))
        notes = self._effects.tracker.load(self.appendix.records)
        if "datasets" in state:
            load_attributes(state, self._effects.tracker, datasets_of(trainer))
        if notes:
            self._checkpoints.load_requests(notes["requests"])
            self._effects.logged_by_hooks.update(notes["logged_by_hooks"])
        for name, part in self._parts.items():
            part.load_state_dict(state[name])
        for counter, values in zip(self._counters, state["counters"], strict=True):
            counter.load_state_dict(values)
        internals.num_logged_steps.set(loop, state["num_logged_steps"])
        self.is_in_epoch = state["is_in_epoch"]
        trainer.should_stop = state["should_stop"]
        self.has_stopped = state.get("has_stopped", False)
        for part, is_training in zip(traversal.modules(module), state["modes"], strict=False):
            part.training = is_training
        validation_state, modes, has_validated, num_seen = state["validation"]
        internals.module_modes(loop.val_loop).mode = modes
        internals.has_validated.set(loop.val_loop, has_validated)
        internals.batches_per_loader.set(loop.val_loop, defaultdict(int, num_seen))
        if self._validation:
            self._validation.step, self._validation.modes = validation_state
        setattr(trainer, "validating" if self.is_validating else "training", True)
        internals.results(loop).load_state_dict([*state["logs"], *notes.get("logs", ())], module)
        internals.is_first_batch.set(connector, state["is_first_batch"])
        metrics = {**state["callback_metrics"], **notes.get("callback_metrics", {})}
        metrics = move_data_to_device(metrics, module.device)
        internals.callback_metrics.set(connector, metrics)
        logged = [*state["logged_metrics"], *notes.get("logged_metrics", ())]
        internals.logged_metrics.set(connector, {name: metrics[name] for name in logged})
        internals.progress_bar_metrics.set(
            connector, {**state["progress_bar_metrics"], **notes.get("progress_bar_metrics", {})}
        )

    def _repeat_hooks(self, parts: list[Any], *names: str) -> None:
        trainer = self._trainer
        module = self._trainer.lightning_module
        selected = set(map(id, parts))
        for name in names:
            internals.current_hook.set(module, name)
            for callback in trainer.callbacks:
                if id(callback) in selected:
                    getattr(callback, name)(trainer, module)
            internals.current_hook.set(module, None)
            if id(module) in selected:
                internals.call_module_hook(trainer, name)

    def _logged(self, is_selected: Callable[[str], bool]) -> dict[str, Any]:
        """Return the logged values with the selected names."""
        trainer = self._trainer
        metrics, in_bar = (
            {name: values[name] for name in sorted(values) if is_selected(name)}
            for values in (trainer.callback_metrics, trainer.progress_bar_metrics)
        )
        return {
            "logs": internals.results(self._epoch_loop).state_dict(is_selected),
            "callback_metrics": metrics,
            "logged_metrics": sorted(name for name in trainer.logged_metrics if name in metrics),
            "progress_bar_metrics": in_bar,
        }

    def _is_shared(self, name: str) -> bool:
        """Return whether a logged value must be the same on all ranks."""
        name = name.partition("/dataloader_idx_")[0]
        return name in self._monitored or name not in self._effects.logged_by_hooks


def _load_part(part: Any, state: StateDict) -> None:
    if isinstance(part, ModelCheckpoint) and os.path.isdir(state.get("dirpath") or ""):
        # A run that resumes in a new timestamped folder would otherwise forget its best checkpoints.
        state["dirpath"] = part.dirpath
    part.load_state_dict(state)


def _monitored_names(trainer: Trainer) -> set[str]:
    """Return the names of the logged values that schedulers, callbacks or checkpoint filenames depend on."""
    names = [getattr(part, "monitor", None) for part in (*trainer.lr_scheduler_configs, *trainer.callbacks)]
    for callback in trainer.checkpoint_callbacks:
        names += re.findall(r"\{([^:}]*)", getattr(callback, "filename", None) or "")
    return {name.partition("/dataloader_idx_")[0] for name in names if isinstance(name, str)}
