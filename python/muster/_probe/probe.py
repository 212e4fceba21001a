"""Records the steps of a program for ``muster check``, and interrupts the program as the command has planned.

The plan and the records match the Rust types ``Plan`` and ``Record``.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, NoReturn

from muster._data.phases import PhaseSchedule
from muster._data.sequential import IterableSource
from muster._data.sources import IndexedSource
from muster._internals import pytorch
from muster._plan import launch_plan
from muster._probe.recorder import Recorder
from muster._probe.split import SplitMeasurement, has_drawn_since_seeding
from muster._probe.variables import describe_variables
from muster._state.state import State
from muster._types import Batch


class Probe(Recorder):
    """A recorder of all steps, which also records the script's variables."""

    # In a replica group, only one member reports starts, and is killed.
    _is_first_member = True

    def __init__(self, plan: str, state: State, schedule: PhaseSchedule, num_shards: int, has_evaluation: bool) -> None:
        super().__init__(plan, state)
        self._schedule = schedule
        self._folder = Path(self._plan["folder"])
        # The variables that exist before the first step. Later ones are the loop's temporary values.
        self._variable_names: set[str] | None = None
        self._is_random = False
        sources = [phase.source for phase in schedule.phases]
        self._split = SplitMeasurement(state) if self._plan["measures_split"] else None
        for source in sources:
            if self._split and isinstance(source, IndexedSource):
                # The use of random numbers can be observed only in this process.
                source._workers = 0
            if source.bypass:
                # Training compares only a loader's first batches with those that it reads by index.
                source.bypass.check_batches(self._plan["last_step"])
        self._records.write(
            "program",
            num_shards=num_shards,
            has_default_shards=launch_plan().has_default_shards,
            num_phases=len(sources),
            has_evaluation=has_evaluation,
            has_batches=isinstance(sources[0], IndexedSource | IterableSource) and not sources[0].is_per_shard,
        )
        self._write_values(0, "weights", state.frozen)

    def begin_step(self, step: int) -> None:
        """Record the state after ``step`` completed steps. Exits if the plan ends there."""
        self._step = step + 1
        if self._variable_names is None and self._is_first_member:
            self._records.write("started", step=step)
        self.record_state(step)
        self._record_variables(step)
        if step >= self._plan["last_step"]:
            self._stop()

    def end_step(self) -> None:
        """Do nothing: the state is recorded when the next step begins, or when the run ends."""

    def record_read(self) -> None:
        """Observe that a shard was read."""
        if self._split:
            self._split.record_read(self._schedule.phases[self._schedule.number].source)

    @contextmanager
    def micro_batch(self, shard: int, number: int, batch: Batch, num_samples: int) -> Iterator[None]:
        """Record a micro-batch, and kill this process after computing it if that is planned."""
        measuring = self._split.micro_batch(batch, num_samples) if self._split else nullcontext()
        with super().micro_batch(shard, number, batch, num_samples), measuring:
            yield
        self._is_random |= has_drawn_since_seeding()
        marker = self._folder / f"killed-{self._step}"
        if self._is_first_member and self._step in self._plan["kills"] and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def record_gradient(self, ends_epoch: bool) -> None:
        """Record the results of the inner loop."""
        state = self._state
        norms = (name for name, module in state.submodules if isinstance(module, pytorch.BatchNorm) and module.training)
        self._records.write(
            "step",
            step=self._step,
            phase=self._schedule.number,
            ends_epoch=ends_epoch,
            num_skipped=self._schedule.num_skipped,
            is_random=self._is_random,
            batch_norm=next(norms, None),
        )
        super().record_gradient(ends_epoch)
        if self._split:
            self._record_split(self._split.take_gradient())

    def _stop(self) -> NoReturn:
        self._records.stop_program()

    def _record_split(self, summary: dict[str, Any]) -> None:
        self._records.write("gradient", step=self._step, **summary)

    def _record_variables(self, step: int) -> None:
        state = self._state
        tensors = [tensor for _, tensor in [*state.parameters, *state.buffers.named, *state.frozen]]
        variables = describe_variables(saved=[*tensors, *state.optimizers, state.values])
        if self._variable_names is None:
            self._variable_names = set(variables)
        values = [(name + self._location, text) for name, text in variables.items() if name in self._variable_names]
        self._records.write("values", step=step, stage="variables", values=values)
