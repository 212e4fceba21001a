"""Records the batches, gradients and state of a program's steps, so that two runs can be compared."""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from muster._probe.records import Records
from muster._probe.values import describe_all
from muster._serialize import state_dict_of
from muster._state.settings import groups_of
from muster._state.state import State
from muster._types import Batch


class Recorder:
    """The observer of one process's training loop. Steps are numbered from 1, and step 0 is the initial state.

    This class records a range of steps for ``muster diff``, and the state before the first of them.
    """

    # A suffix for the names of values that processes are expected to differ in.
    _location = ""

    def __init__(self, plan: str, state: State) -> None:
        self._plan = json.loads(plan)
        self._state = state
        self._records = Records(self._plan["folder"])
        self._step = 0
        self._first_step = self._plan.get("first_step", 0)

    def record_state(self, step: int) -> None:
        """Record the state after ``step`` completed steps."""
        state = self._state
        persistent = self._state.weights()
        buffers = [(name, buffer) for name, buffer in state.buffers.named if name in persistent]
        self._write_values(step, "weights", [*state.parameters, *buffers])
        values = [(f"run.state[{key!r}]", value) for key, value in state.values.items()]
        parts = [(part, "param_groups", groups_of(part)) for part in state.optimizers]
        # An adapter's own state has the paths of output folders, which may differ in every run.
        others = [part for part in state.others if not type(part).__module__.startswith("muster.")]
        parts += [(part, "state_dict()", state_dict_of(part)) for part in others]
        for number, (part, member, value) in enumerate(parts):
            name = type(part).__name__
            if num_earlier := sum(type(other).__name__ == name for other, _, _ in parts[:number]):
                name = f"{name}#{num_earlier + 1}"
            values.append((f"{name}.{member}", value))
        self._write_values(step, "settings", values)

    def begin_step(self, step: int) -> None:
        """Record the state after ``step`` completed steps, and after their evaluation."""
        self._step = step + 1
        if self._step == self._first_step:
            self._write_values(step, "weights", self._state.frozen)
        if self._step >= self._first_step:
            self._record_all_state(step)

    def end_step(self) -> None:
        """Record the state after the last step, which no other step follows."""
        if self._step == self._plan["last_step"]:
            self._record_all_state(self._step)

    def record_read(self) -> None:
        """Observe that a shard was read."""

    @contextmanager
    def micro_batch(self, shard: int, number: int, batch: Batch, num_samples: int) -> Iterator[None]:
        """Record a micro-batch."""
        place = f" of shard {shard}" + (f", micro-batch {number}" if number else "")
        self._write_values(self._step, "data", [("batch", batch)], suffix=place)
        yield

    def record_gradient(self, ends_epoch: bool) -> None:
        """Record the results of the inner loop."""
        state = self._state
        self._write_values(self._step, "gradient", [(name, parameter.grad) for name, parameter in state.parameters])
        self._write_values(self._step, "metrics", state.means.items())

    def record_evaluation(self, step: int, metrics: dict[str, float]) -> None:
        """Record the metrics of an evaluation."""
        self._write_values(step, "evaluation", metrics.items())

    def _record_all_state(self, step: int) -> None:
        self.record_state(step)
        slots = [
            (f"{key} of {name}", value)
            for optimizer in self._state.optimizers
            for name, parameter in self._state.parameters
            for key, value in optimizer.state.get(parameter, {}).items()
        ]
        self._write_values(step, "optimizer", slots)

    def _write_values(self, step: int, stage: str, named: Iterable[tuple[str, Any]], suffix: str = "") -> None:
        if self._step >= self._first_step:
            texts = [pair for name, value in named for pair in describe_all(name, value).items()]
            values = [(key + suffix + self._location, text) for key, text in texts]
            self._records.write("values", step=step, stage=stage, values=values)
