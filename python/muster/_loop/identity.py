"""Keeps a job from being continued, or reported as done, by a program that trains something else.

The ranks send their experiments with the results of the first step. They save that of the first shard, so that their
states stay equal even if their records differ in rounding.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from muster._checks.warnings import Warnings
from muster._data.phases import PhaseSchedule
from muster._host.startup import refusal
from muster._plan import launch_plan
from muster._replay.session import REPLAY
from muster._serialize import dumps, loads
from muster._state.experiment import (
    CONTENTS,
    INITIAL_WEIGHTS,
    Experiment,
    describe,
    differing,
    reporting_errors,
    sample_fingerprints,
    weights_fingerprint,
)
from muster._state.fingerprints import fingerprint, matches
from muster._state.settings import refresh_rates
from muster._state.state import State
from muster._warnings import warn

FORCE_VARIABLE = "MUSTER_FORCE_RESUME"

_NEW_JOB_ADVICE = "give each experiment its own --name, or discard the saved run with --fresh"


class Identity:
    """Compares this program's experiment with the saved one, and with those of the other ranks."""

    def __init__(
        self, state: State, schedule: PhaseSchedule, warnings: Warnings, seed: int, settings: Mapping[str, Any]
    ) -> None:
        self._state = state
        self._warnings = warnings
        self._source = schedule.phases[0].source
        self._own = describe(state, self._source, seed, schedule.total_steps, settings, self._warn_about_sample)
        self._is_forced = os.environ.get(FORCE_VARIABLE) == "1"
        # Whether the saved state may come from another command.
        self._may_be_resumed = launch_plan().loads_checkpoint
        self._changes: list[str] = []
        # Whether the next step must save this program's experiment.
        self._is_pending = True
        self._has_reread = False
        # Whether the run has no `seed` argument.
        self.follows_script_seed = False

    def check_restart(self, step: int) -> None:
        """Check the state that a killed program has left in its rank's memory."""
        self._may_be_resumed = False
        self.check_loaded(step)

    def before_load(self) -> None:
        """Read the start of a stream, before the loaded state can change its attributes."""
        if self._may_be_resumed:
            self._add_first_samples()

    def check_loaded(self, step: int) -> None:
        """Raise an error if the state that was just loaded belongs to another experiment."""
        saved = self._saved()
        if saved is None:
            self._is_pending = True
            return
        self._accept_own_files(saved)
        own = self._own
        conflict = saved.conflict(own)
        if self._may_be_resumed:
            conflict = conflict or saved.seed_conflict(own)
            self._changes = saved.changes(own)
            if self.follows_script_seed and saved.model_seed != own.model_seed:
                self._changes.append(
                    f"the script's seed changed from {saved.model_seed} to {own.model_seed} (the job keeps {own.seed})"
                )
        if conflict and not self._is_forced:
            if REPLAY:
                REPLAY.refuse(f"the job and its program now have {conflict}; restore the files that the job read")
            raise refusal(
                f"this job is at step {step} of another experiment: the saved run and this program have {conflict};"
                f" {_NEW_JOB_ADVICE}. To continue it anyway, set {FORCE_VARIABLE}=1"
            )
        has_new_length = saved.total_steps != own.total_steps
        self._is_pending = bool(conflict or self._changes or saved.changes(own)) or has_new_length
        if has_new_length and step < own.total_steps:
            # A schedule may be a function that knows the length, which no setting shows.
            refresh_rates(self._state.others)
        if not conflict:
            # The first step has shown whether the samples are repeatable. By now, they may depend on the epoch.
            self._has_reread = True
            self._own = replace(own, changes_samples=saved.changes_samples)
            if own.samples and not saved.samples:
                self._drop_samples()

    def check_finished(self, step: int) -> None:
        """Raise an error if a changed program would get the saved run's model without making a step."""
        saved = self._saved()
        total_steps = self._own.total_steps
        changes = [*self._state.notices, *self._changes]
        if saved and step > total_steps:
            changes.append(f"the number of steps changed to {total_steps}")
        if not changes:
            return
        problem = f"the run had already ended at step {step}, but {changes[0].partition(', which applies')[0]}"
        # Lowering the number of epochs is a way to end an interrupted run.
        is_cut_short = saved is not None and total_steps <= step < saved.total_steps
        message = f"{problem}; raise epochs to continue it, or start over with --fresh"
        if self._is_forced:
            self._warnings.warn("settings", f"{message} ({FORCE_VARIABLE}=1)", kind="accepted")
            return
        if is_cut_short or not self._state.has_initial_settings:
            self._warnings.warn("settings", message, kind="unknowable")
            return
        raise refusal(
            f"{problem}, so its model belongs to another experiment; {_NEW_JOB_ADVICE}. To extend the run, raise its"
            f" number of epochs; to use its model as it is, set {FORCE_VARIABLE}=1"
        )

    def announcement(self, step: int, shard: int) -> bytes:
        """Return the value to send with a shard's results. It is empty once the experiment is saved."""
        if not self._is_pending:
            return b""
        if not self._has_reread:
            self._reread_samples()
        if step == shard == 0:
            self._add_first_samples()
        return dumps(vars(self._own))

    def receive(self, announcements: Sequence[bytes], step: int) -> None:
        """Save the announced experiment, if there is one. Raises an error if the ranks have different ones."""
        announced = list(dict.fromkeys(filter(None, announcements)))
        if not announced:
            return
        first, *others = (Experiment(**loads(data)) for data in announced)
        for other in (*others, self._own):
            if conflict := first.conflict(other):
                raise refusal(
                    f"the ranks have {conflict}; load the same files on every rank, and call torch.manual_seed(0)"
                    " before creating the model and the data"
                )
        for change in self._changes:
            message = f"resuming at step {step}, although {change}; use --fresh to start over"
            self._warnings.warn(change, message, kind="unknowable")
        self._state.experiment = announced[0]
        self._changes = []
        self._is_pending = self._may_be_resumed = False

    def _accept_own_files(self, saved: Experiment) -> None:
        """Disregard the differences of a program that has loaded what an earlier process of its run wrote."""
        own = self._own
        if self._has_saved_weights() or not self._state.has_initial_settings:
            inputs = {**own.inputs, INITIAL_WEIGHTS: saved.inputs[INITIAL_WEIGHTS]}
            self._own = replace(own, model_seed=saved.model_seed, inputs=inputs)
        # A failure must not end a job that rewrites its data, such as its pseudo-labels.
        if not self._may_be_resumed and not self._is_forced and (conflict := saved.data_conflict(own)):
            warn(
                f"this process and the start of its run have {conflict}; unless the program itself has changed the"
                " data, stop the job and restore the files on this machine",
                kind="unknowable",
            )
            self._own = replace(self._own, indices=saved.indices, samples=saved.samples, inputs=saved.inputs)

    def _has_saved_weights(self) -> bool:
        """Return whether this program has started with the weights that it has now loaded."""
        return matches(self._own.inputs[INITIAL_WEIGHTS], weights_fingerprint(self._state))

    def _reread_samples(self) -> None:
        """Find out whether the loop has changed the samples, or whether they differ in every read."""
        self._has_reread = True
        again = sample_fingerprints(self._source, self._warn_about_sample)
        if differing(self._own.samples, again):
            self._own = replace(self._own, changes_samples=True)
            if differing(again, sample_fingerprints(self._source, self._warn_about_sample)):
                self._drop_samples()

    def _drop_samples(self) -> None:
        inputs = {name: value for name, value in self._own.inputs.items() if name != CONTENTS}
        self._own = replace(self._own, samples={}, inputs=inputs)

    def _add_first_samples(self) -> None:
        if CONTENTS not in self._own.inputs and (samples := self._source.first_samples()):
            with reporting_errors(self._warn_about_sample):
                self._own.inputs[CONTENTS] = fingerprint(samples)

    def _warn_about_sample(self, error: str) -> None:
        first_line = error.partition("\n")[0]
        self._warnings.warn(
            "unreadable sample",
            f"a training sample could not be fingerprinted ({first_line}), so resuming this job on other data may go"
            " unnoticed; make the dataset return tensors, arrays, numbers or strings for every index",
            kind="unknowable",
        )

    def _saved(self) -> Experiment | None:
        """Return the saved experiment. A state from an earlier release has none."""
        return Experiment(**loads(self._state.experiment)) if self._state.experiment else None
