"""Dispatches events to a trainer's callbacks.

Trackers (logging integrations, progress bars and printers) run only on rank 0. All other callbacks run on every rank,
and their state is saved.
"""

import copy
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from transformers import TrainerState, TrainingArguments
from transformers.trainer_callback import (
    CallbackHandler,
    ExportableState,
    PrinterCallback,
    ProgressCallback,
    TrainerCallback,
    TrainerControl,
)

from muster._adapter.overrides import overriding
from muster._adapter.profile import Profile
from muster._serialize import loads
from muster.transformers._history import checked_dumps
from muster.transformers._process import is_first, takes_part_in_saving


class Callbacks(CallbackHandler):
    """A ``CallbackHandler`` for a process that can restart, or take over as rank 0, at any step."""

    def __init__(self, stock: CallbackHandler, profile: Profile) -> None:
        self.__dict__.update(vars(stock))
        self._profile = profile
        self._is_training = self._is_muted = False
        self._started_as_first_rank = self._are_trackers_open = False

    def call_event(
        self, event: str, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> TrainerControl:
        # A tracker's progress bar for evaluation would count only this rank's batches.
        is_open = not self._is_training or (self._are_trackers_open and event != "on_prediction_step")
        is_tracked = is_open and is_first()
        selected = []
        if not self._is_muted:
            selected = [callback for callback in self.callbacks if is_tracked or not self._is_tracker(callback)]
        return self._call(selected, event, args, state, control, **kwargs)

    def begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl) -> TrainerControl:
        """Send ``on_train_begin`` to all callbacks except trackers, before any saved state is loaded."""
        self._is_training = True
        self._are_trackers_open = False
        self._started_as_first_rank = takes_part_in_saving()
        return self.on_train_begin(args, state, control)

    def become_first(self, args: TrainingArguments, state: TrainerState) -> None:
        """After this process becomes rank 0, send ``on_train_begin`` to the callbacks that did not get it as rank 0."""
        if self._are_trackers_open:
            return
        # All members of the first replica group repeat the event, because it may use collectives.
        callbacks = [callback for callback in self.callbacks if is_first() or not self._is_tracker(callback)]
        selected = [callback for callback in callbacks if self._is_tracker(callback) or not self._started_as_first_rank]
        self._call(selected, "on_train_begin", args, state, TrainerControl())
        self._are_trackers_open = True
        # The previous rank 0 may have failed before it sent the latest log entries to the trackers.
        trackers = [callback for callback in callbacks if self._is_tracker(callback)]
        for index, entry in enumerate(state.log_history):
            if entry.get("step") == state.global_step:
                logs = {name: value for name, value in entry.items() if name != "step"}
                # Some trackers read the last entry instead of `logs`.
                with overriding(state, log_history=state.log_history[: index + 1]):
                    self._call(trackers, "on_log", args, state, TrainerControl(), logs=logs)

    def end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl) -> TrainerControl:
        """Send ``on_train_end``."""
        control = self.on_train_end(args, state, control)
        self._is_training = False
        return control

    def remove_integrations(self) -> None:
        """Remove the callbacks that report to TensorBoard or to an experiment tracker."""
        self.callbacks[:] = [
            callback
            for callback in self.callbacks
            if not (_is_integration(callback) or self._profile.is_tracker(callback))
        ]

    @contextmanager
    def muted(self) -> Iterator[None]:
        """Drop all events."""
        self._is_muted = True
        try:
            yield
        finally:
            self._is_muted = False

    def state_dict(self) -> dict[str, bytes]:
        """Return the serialized attributes of the callbacks that export their state."""
        return {
            name: checked_dumps(callback.state().get("attributes", {}), f"the state of the callback {name}")
            for name, callback in self.named()
            if isinstance(callback, ExportableState)
        }

    def load_state_dict(self, saved: dict[str, bytes]) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        for name, callback in self.named():
            if name in saved:
                for key, value in loads(saved[name]).items():
                    setattr(callback, key, value)

    def _call(
        self,
        callbacks: list[TrainerCallback],
        event: str,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **kwargs: Any,
    ) -> TrainerControl:
        state.is_world_process_zero = state.is_local_process_zero = is_first()
        handler = copy.copy(self)
        for callback in callbacks:
            handler.callbacks = [callback]
            values = kwargs
            if kwargs and self._is_tracker(callback):
                # Its changes on one rank must not reach other callbacks, or the choice of the best checkpoint.
                values = {name: dict(value) if type(value) is dict else value for name, value in kwargs.items()}
            control = CallbackHandler.call_event(handler, event, args, state, control, **values)
        return control

    def _is_tracker(self, callback: TrainerCallback) -> bool:
        """Return whether a callback is an integration, a progress bar or a printer, or extends one."""
        is_display = isinstance(callback, ProgressCallback | PrinterCallback)
        return is_display or _is_integration(callback) or self._profile.is_tracker(callback)

    def named(self) -> Iterator[tuple[str, TrainerCallback]]:
        """Yield the callbacks that run on every rank, with unique names."""
        counts: Counter[str] = Counter()
        for callback in self.callbacks:
            if not self._is_tracker(callback):
                name = type(callback).__name__
                counts[name] += 1
                yield name if counts[name] == 1 else f"{name} #{counts[name]}", callback


def _is_integration(callback: TrainerCallback) -> bool:
    return any(
        base.__module__.startswith(("transformers.integrations.", "transformers.utils.notebook"))
        for base in type(callback).__mro__
    )
