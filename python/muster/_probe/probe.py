"""Records the steps of a program for ``muster check``, and interrupts the program as the command has planned.

The plan and the records match the Rust types ``Plan`` and ``Record``.
"""

import json
import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

from torch.nn.modules.batchnorm import _BatchNorm

from muster._data.phases import PhaseSchedule
from muster._data.sources import IndexedSource, IterableSource
from muster._probe.records import Records
from muster._probe.split import SplitMeasurement, has_drawn_since_seeding
from muster._probe.values import describe_all
from muster._probe.variables import describe_variables
from muster._state.settings import groups_of
from muster._state.state import State


class Probe:
    """The observer of one process's training loop. Steps are numbered from 1, and step 0 is the initial state."""

    def __init__(self, plan: str, state: State, schedule: PhaseSchedule, num_shards: int, has_evaluation: bool) -> None:
        self._plan, self._state, self._schedule = json.loads(plan), state, schedule
        self._folder = Path(self._plan["folder"])
        self._records = Records(self._plan["folder"])
        self._step = 0
        # The variables that exist before the first step. Later ones are the loop's temporary values.
        self._variable_names: set[str] | None = None
        self._is_random = False
        sources = [phase.source for phase in schedule.phases]
        self._split = SplitMeasurement(state) if self._plan["measures_split"] else None
        for source in sources:
            if self._split and isinstance(source, IndexedSource):
                # The use of random numbers can be observed only in this process.
                source._workers = 0
        self._records.write(
            "program",
            num_shards=num_shards,
            has_default_shards="MUSTER_DEFAULT_SHARDS" in os.environ,
            num_phases=len(sources),
            has_evaluation=has_evaluation,
            has_batches=isinstance(sources[0], IndexedSource | IterableSource) and not sources[0].is_per_shard,
        )
        self._write_values(0, "weights", state.frozen)

    def record_state(self, step: int) -> None:
        """Record the state after ``step`` completed steps, and after their evaluation."""
        state, persistent = self._state, self._state.weights()
        buffers = [(name, buffer) for name, buffer in state.buffers.named if name in persistent]
        self._write_values(step, "weights", [*state.parameters, *buffers])
        values = [(f"run.state[{key!r}]", value) for key, value in state.values.items()]
        parts = [(part, "param_groups", groups_of(part)) for part in state.optimizers]
        # An adapter's own state has the paths of output folders, which may differ in every run.
        others = [part for part in state.others if not type(part).__module__.startswith("muster.")]
        parts += [(part, "state_dict()", part.state_dict()) for part in others]
        for number, (part, member, value) in enumerate(parts):
            name = type(part).__name__
            if num_earlier := sum(type(other).__name__ == name for other, _, _ in parts[:number]):
                name = f"{name}#{num_earlier + 1}"
            values.append((f"{name}.{member}", value))
        self._write_values(step, "settings", values)

    def begin_step(self, step: int) -> None:
        """Record the state after ``step`` completed steps. Exits if the plan ends there."""
        self._step = step + 1
        if self._variable_names is None:
            self._records.write("started", step=step)
        self.record_state(step)
        self._record_variables(step)
        if step >= self._plan["last_step"]:
            self._records.stop_program()

    def record_read(self) -> None:
        """Observe that a shard was read."""
        if self._split:
            self._split.record_read(self._schedule.phases[self._schedule.number].source)

    @contextmanager
    def micro_batch(self, shard: int, number: int, batch: Any, num_samples: int) -> Iterator[None]:
        """Record a micro-batch, and kill this process after computing it if that is planned."""
        place = f"shard {shard}" + (f", micro-batch {number}" if number else "")
        values = [(f"{name} of {place}", text) for name, text in describe_all("batch", batch).items()]
        self._records.write("values", step=self._step, stage="data", values=values)
        with self._split.micro_batch(batch, num_samples) if self._split else nullcontext():
            yield
        self._is_random |= has_drawn_since_seeding()
        marker = self._folder / f"killed-{self._step}"
        if self._step in self._plan["kills"] and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def record_gradient(self, ends_epoch: bool) -> None:
        """Record the results of the inner loop."""
        state = self._state
        norms = (name for name, module in state.submodules if isinstance(module, _BatchNorm) and module.training)
        self._records.write(
            "step",
            step=self._step,
            phase=self._schedule.number,
            ends_epoch=ends_epoch,
            num_skipped=self._schedule.num_skipped,
            is_random=self._is_random,
            batch_norm=next(norms, None),
        )
        self._write_values(self._step, "gradient", [(name, parameter.grad) for name, parameter in state.parameters])
        self._write_values(self._step, "metrics", state.means.items())
        if self._split:
            self._records.write("gradient", step=self._step, **self._split.take_gradient())

    def record_evaluation(self, step: int, metrics: dict[str, float]) -> None:
        """Record the metrics of an evaluation."""
        self._write_values(step, "evaluation", metrics.items())

    def _record_variables(self, step: int) -> None:
        state = self._state
        tensors = [tensor for _, tensor in [*state.parameters, *state.buffers.named, *state.frozen]]
        variables = describe_variables(saved=[*tensors, *state.optimizers, state.values])
        if self._variable_names is None:
            self._variable_names = set(variables)
        values = [(name, text) for name, text in variables.items() if name in self._variable_names]
        self._records.write("values", step=step, stage="variables", values=values)

    def _write_values(self, step: int, stage: str, named: Iterable[tuple[str, Any]]) -> None:
        values = [pair for name, value in named for pair in describe_all(name, value).items()]
        self._records.write("values", step=step, stage=stage, values=values)
