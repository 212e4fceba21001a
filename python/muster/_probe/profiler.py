"""Divides the time of each step into parts for ``muster bench``. The records match its Rust type ``Record``.

The loop is always in exactly one part, so the parts add up to the step time. On a GPU, the boundaries are events in the
stream: a kernel counts for the part that launched it, and the host's work counts only while the GPU waits for it.

A step is measured from the end of one reduction to the end of the next, because the ranks meet there.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from muster._probe.records import Records
from muster._state.state import State
from muster._tensors.timestamps import Timestamp, record_timestamp
from muster._types import JsonObject

DATA = "data"
COMPUTING = "compute"
# The rest of a micro-batch, once the all-reduce has started. The command adds it to `COMPUTING`.
_OVERLAP = "overlap"
REDUCTION = "reduction"
UPDATING = "update"
MUSTER = "muster"
CHECKPOINTS = "checkpoints"
EVALUATION = "evaluation"
# The wait for the rank between two steps. The command divides it into `CHECKPOINTS` and `MUSTER`.
BETWEEN_STEPS = "between_steps"

_Span = tuple[str, Timestamp, Timestamp]


class Profiler:
    """Follows the loop through the parts of its steps. It does nothing unless it has been started."""

    def __init__(self) -> None:
        self._timeline: _Timeline | None = None
        # The current part. An assignment also applies to the time since the last `enter`.
        self.part = MUSTER

    @property
    def is_running(self) -> bool:
        return self._timeline is not None

    def start(self, plan: JsonObject, state: State, num_shards: int) -> None:
        """Begin to measure."""
        self._timeline = _Timeline(plan, state, num_shards)

    def enter(self, part: str) -> None:
        """Count the time from now on as ``part``."""
        if self._timeline:
            self._timeline.end_span(self.part)
            self.part = part

    @contextmanager
    def within(self, part: str) -> Iterator[None]:
        """Count a block as ``part``, and then return to the current part."""
        outer = self.part
        self.enter(part)
        try:
            yield
        finally:
            self.enter(outer)

    def begin_overlap(self) -> None:
        """Record that the backward pass has sent its first gradient."""
        if self._timeline:
            self.enter(_OVERLAP)

    def count_shard(self, num_micro_batches: int) -> None:
        """Record that this process computes another shard."""
        if self._timeline:
            self._timeline.traffic["shards"] += 1
            self._timeline.traffic["micro_batches"] = num_micro_batches

    def record_traffic(self, fields: JsonObject) -> None:
        """Describe the step's all-reduce, with the other fields of the Rust type ``Traffic``."""
        if self._timeline:
            self._timeline.traffic.update(fields)

    def begin_step(self, num_completed: int) -> None:
        """Exit if all steps are measured. One more step runs first, so that every rank has reported them."""
        if self._timeline and num_completed > self._timeline.last_step:
            self.finish()

    def end_step(self, number: int, num_samples: int) -> None:
        """End the measurement of a step, whose reduction is complete, at the last :meth:`enter`."""
        if self._timeline:
            self._timeline.end_step(number, num_samples)

    def finish(self) -> None:
        """Exit instead of running the code after the loop."""
        if self._timeline:
            self._timeline.write_steps(may_wait=True)
            self._timeline.records.stop_program()


class _Timeline:
    """Consecutive spans of time. They are read once the device has passed them, so that measuring adds no wait."""

    def __init__(self, plan: JsonObject, state: State, num_shards: int) -> None:
        self.records = Records(plan["folder"])
        self.last_step = plan["last_step"]
        self.traffic: JsonObject = {"shards": 0, "micro_batches": 0}
        self._state = state
        self._device = state.device
        self._num_shards = num_shards
        self._latest = record_timestamp(self._device)
        self._spans: list[_Span] = []
        # The number, the batch size, the traffic and the spans of each step that is not yet written.
        self._steps: deque[tuple[int, int, JsonObject, list[_Span]]] = deque()
        self._write_program()

    def end_span(self, part: str) -> None:
        start = self._latest
        self._latest = record_timestamp(self._device)
        self._spans.append((part, start, self._latest))

    def end_step(self, number: int, num_samples: int) -> None:
        self._steps.append((number, num_samples, self.traffic, self._spans))
        self.traffic = {"shards": 0, "micro_batches": 0}
        self._spans = []
        if number == 1:
            # The ranks may have fallen back to the host copy.
            self._write_program()
        self.write_steps(may_wait=number >= self.last_step)

    def write_steps(self, may_wait: bool) -> None:
        while self._steps:
            number, num_samples, traffic, spans = self._steps[0]
            if may_wait:
                for _, _, end in spans:
                    end.synchronize()
            elif not all(end.query() for _, _, end in reversed(spans)):
                return
            parts_ms: dict[str, float] = {}
            for part, start, end in spans:
                parts_ms[part] = parts_ms.get(part, 0.0) + start.elapsed_time(end)
            self.records.write("step", step=number, num_samples=num_samples, parts_ms=parts_ms, traffic=traffic)
            self._steps.popleft()

    def _write_program(self) -> None:
        device = self._device
        self.records.write(
            "program",
            shards=self._num_shards,
            device=torch.cuda.get_device_name(device) if device.type == "cuda" else device.type,
            torch=torch.__version__,
            parameters=sum(parameter.numel() for _, parameter in self._state.parameters),
            state_location="device" if self._state.is_resident else "host",
            deterministic=torch.are_deterministic_algorithms_enabled(),
        )


PROFILER = Profiler()
