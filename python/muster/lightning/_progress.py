"""The state of a Lightning trainer between two steps, which ``muster.Run`` saves along with the model.

This state must be identical on all ranks. It omits rank-local values, which depend on the clock or the rank.
"""

import re
from collections import defaultdict
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ProgressBar
from lightning.pytorch.trainer import call
from lightning.pytorch.utilities import move_data_to_device

from muster._serialize import loads
from muster.lightning._checkpoints import Checkpoints
from muster.lightning._code import is_rank_local
from muster.lightning._effects import StepEffects
from muster.lightning._packing import pack
from muster.lightning._validation import Validation


class Progress:
    """The state that a restarted process needs in order to resume, besides the model, optimizer and schedulers."""

    def __init__(
        self, trainer: Trainer, effects: StepEffects, checkpoints: Checkpoints, validation: Validation | None
    ) -> None:
        self._trainer, self._effects, self._validation = trainer, effects, validation
        self._parts: dict[str, Any] = {
            "attributes": effects.attributes,
            "datasets": effects.datasets,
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
        logged = [f"self.log({name!r})" for name in self._shared_metrics(self._trainer.callback_metrics)]
        return ", ".join(
            ["trainer.should_stop", "the learning rate", *self._effects.attributes.saved_names, *stateful, *logged]
        )

    def state_dict(self) -> dict[str, Any]:
        trainer, loop = self._trainer, self._epoch_loop
        callback_metrics = self._shared_metrics(trainer.callback_metrics)
        stateful = ((key, part, part.state_dict()) for key, part in self._stateful.items())
        return {
            **{name: part.state_dict() for name, part in self._parts.items()},
            "counters": [counter.state_dict() for counter in self._counters],
            "num_logged_steps": loop._batches_that_stepped,
            "should_stop": bool(trainer.should_stop),
            "has_stopped": self.has_stopped,
            "is_in_epoch": self.is_in_epoch,
            "is_first_batch": trainer._logger_connector._first_loop_iter,
            "modes": [module.training for module in trainer.lightning_module.modules()],
            "validation": (
                (self._validation.step, self._validation.modes) if self._validation else (-1, None),
                loop.val_loop._module_mode.mode if self.is_validating else {},
                loop.val_loop._has_run,
                sorted(loop.val_loop._seen_batches_per_dataloader.items()),
            ),
            "logs": loop._results.state_dict(self._effects.rank_local_names - self._monitored),
            "callback_metrics": callback_metrics,
            "logged_metrics": sorted(name for name in trainer.logged_metrics if name in callback_metrics),
            "progress_bar_metrics": self._shared_metrics(trainer.progress_bar_metrics),
            "stateful": {
                key: pack(f"{type(part).__name__}.state_dict()", state) for key, part, state in stateful if state
            },
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._load(state)
        if self.is_in_epoch:
            # Timers and progress bars are not saved. Rerun their epoch-start hooks, which their later hooks rely on.
            groups = [(group, dict(group)) for group in self._trainer.optimizers[0].param_groups]
            self._trainer.training = True
            self._repeat_rank_local_hooks("on_train_epoch_start")
            if self.is_validating:
                self._trainer.validating = True
                self._repeat_rank_local_hooks("on_validation_start", "on_validation_epoch_start")
            for group, settings in groups:
                group.update(settings)
            self._load(state)

    def _load(self, state: dict[str, Any]) -> None:
        trainer, loop, connector = self._trainer, self._epoch_loop, self._trainer._logger_connector
        module = trainer.lightning_module
        for key, data in state["stateful"].items():
            if key in self._stateful:
                self._stateful[key].load_state_dict(loads(data))
        for name, part in self._parts.items():
            part.load_state_dict(state[name])
        for counter, values in zip(self._counters, state["counters"], strict=True):
            counter.load_state_dict(values)
        loop._batches_that_stepped, self.is_in_epoch = state["num_logged_steps"], state["is_in_epoch"]
        trainer.should_stop, self.has_stopped = state["should_stop"], state.get("has_stopped", False)
        for part, is_training in zip(module.modules(), state["modes"], strict=False):
            part.training = is_training
        validation_state, loop.val_loop._module_mode.mode, loop.val_loop._has_run, num_seen = state["validation"]
        loop.val_loop._seen_batches_per_dataloader = defaultdict(int, num_seen)
        if self._validation:
            self._validation.step, self._validation.modes = validation_state
        setattr(trainer, "validating" if self.is_validating else "training", True)
        loop._results.load_state_dict(state["logs"], module)
        connector._first_loop_iter = state["is_first_batch"]
        connector._callback_metrics = metrics = move_data_to_device(dict(state["callback_metrics"]), module.device)
        connector._logged_metrics = {name: metrics[name] for name in state["logged_metrics"]}
        connector._progress_bar_metrics = dict(state["progress_bar_metrics"])

    def _repeat_rank_local_hooks(self, *names: str) -> None:
        trainer, module = self._trainer, self._trainer.lightning_module
        for name in names:
            module._current_fx_name = name
            for callback in trainer.callbacks:
                if isinstance(callback, ProgressBar) or is_rank_local(getattr(callback, name)):
                    getattr(callback, name)(trainer, module)
            module._current_fx_name = None
            if is_rank_local(getattr(module, name)):
                call._call_lightning_module_hook(trainer, name)

    def _shared_metrics(self, metrics: dict[str, Any]) -> dict[str, Any]:
        """Return the logged values that are the same on all ranks."""
        omitted = self._effects.rank_local_names - self._monitored
        return {name: metrics[name] for name in sorted(metrics) if name.partition("/dataloader_idx_")[0] not in omitted}


def _monitored_names(trainer: Trainer) -> set[str]:
    """Return the names of the logged values that schedulers, callbacks or checkpoint filenames depend on."""
    names = [getattr(part, "monitor", None) for part in (*trainer.lr_scheduler_configs, *trainer.callbacks)]
    for callback in trainer.checkpoint_callbacks:
        names += re.findall(r"\{([^:}]*)", getattr(callback, "filename", None) or "")
    return {name.partition("/dataloader_idx_")[0] for name in names if isinstance(name, str)}
