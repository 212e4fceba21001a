"""The phases of a run, one per call of ``Run.steps``, and the run's position in them."""

import struct
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Generic, NamedTuple, TypeVar

from torch.utils.data import IterableDataset

from muster._data.bypass import Bypass
from muster._data.iterated import IteratedSource
from muster._data.loader import Batches, LoaderPlan, reject_distributed_sampler
from muster._data.loader_parts import is_loader
from muster._data.samples import BatchPosition
from muster._data.sequential import IterableSource
from muster._data.sources import DatasetSource, LoaderSource, Source
from muster._data.stream import Stream
from muster._data.stream_source import StreamSource
from muster._types import SourceCursor

# A step count of at least this value means that a run's length is unknown. The value is part of the wire protocol.
UNKNOWN_STEPS = 1 << 63

_TRAILER = struct.Struct("<8sQQq")

Item = TypeVar("Item")


def create_source(
    data: Any,
    seed: int,
    *,
    batch_size: int | None = None,
    num_workers: int | None = None,
    accumulate: int | None = None,
    micro_batch_size: int | None = None,
    batches_per_epoch: int | None = None,
    keep_whole: bool = False,
) -> Source:
    """Return the source for the arguments of ``Run.steps``. Rejects those that do not apply to ``data``.

    With ``keep_whole``, a loader's batches are split only if there are more shards than ``accumulate``.
    """

    def reject(kind: str, **options: int | None) -> None:
        for name, value in options.items():
            if value:
                raise TypeError(f"run.steps does not accept {name} with {kind}")

    if isinstance(data, Source):
        return data
    if is_loader(data):
        reject("a DataLoader, whose own batch size is the global one", batch_size=batch_size)
        if (bypass := Bypass.of(data)) is None:
            reject_distributed_sampler(data)
            return IteratedSource(data, accumulate or 1, seed, batches_per_epoch)
        base = bypass.base
        source: Source
        if isinstance(base.dataset, IterableDataset):
            reject("an IterableDataset, which is read in the training process", num_workers=num_workers)
            source = IterableSource(base, accumulate or 1, seed, micro_batch_size, batches_per_epoch, keep_whole)
        else:
            plan = LoaderPlan(Batches(base, seed, batches_per_epoch), accumulate or 1, keep_whole)
            source = LoaderSource(plan, micro_batch_size, base.num_workers if num_workers is None else num_workers)
        source.bypass = bypass
        return source
    if isinstance(data, Stream):
        reject("a muster.Stream", batch_size=batch_size, num_workers=num_workers, micro_batch_size=micro_batch_size)
        return StreamSource(data, accumulate or 1, seed, batches_per_epoch)
    kind = "no data" if data is None else "a dataset; pass a DataLoader"
    reject(kind, accumulate=accumulate, batches_per_epoch=batches_per_epoch)
    if data is None:
        reject(kind, num_workers=num_workers, micro_batch_size=micro_batch_size)
        return Source(batch_size)
    if batch_size is None:
        raise TypeError(f"run.steps needs a batch_size for {type(data).__name__}, or a DataLoader")
    return DatasetSource(data, batch_size, seed, micro_batch_size, num_workers or 0)


@dataclass(frozen=True)
class Phase:
    """The steps of one call of ``Run.steps``, which the program runs in a loop of its own.

    A phase may take several steps on each batch, called rounds, as when a GAN alternates between its two models.
    """

    source: Source
    epochs: float | None
    # The maximum number of batches, or None if it is unknown.
    num_batches: int | None
    # The name of each round.
    rounds: Sequence[Any]
    begin: Callable[[], None] | None
    # The number of the earlier phase whose stream this one continues.
    follows: int | None = None

    @property
    def num_steps(self) -> int:
        return UNKNOWN_STEPS if self.num_batches is None else self.num_batches * len(self.rounds)

    @property
    def can_be_followed(self) -> bool:
        """Whether the phase has a stream, and may end in the middle of it."""
        return self.num_batches is not None and self.source.has_stream_of(self.source)

    @property
    def description(self) -> str:
        return self.source.description + self._suffix

    def can_continue(self, description: str, cursor: SourceCursor) -> bool:
        """Return whether this phase can continue from the cursor of a phase with this description."""
        has_same_rounds = description.endswith(self._suffix)
        return has_same_rounds and self.source.can_continue(description.removesuffix(self._suffix), cursor)

    @property
    def _suffix(self) -> str:
        return f", {len(self.rounds)} rounds" if len(self.rounds) > 1 else ""


class StepProgress(NamedTuple):
    """The effect of a step on the position in the data. It is known once all shards have been read."""

    # The cursor after the step's batch.
    cursor: SourceCursor = None
    num_samples: int = 0
    ends_epoch: bool = False
    is_last_round: bool = False


class PhaseSchedule:
    """The phases of a run. ``position`` is part of the training state, and has these optional keys.

    - ``phase``, ``start``: the current phase, and the step at which it began (negative if batches were skipped).
    - ``source``, ``cursor``: the description of its data, and the position in that data.
    - ``left``: the last cursor of each ended phase whose stream a later one may continue, by its number.
    - ``samples``, ``epochs``: the totals over all phases.
    - ``stopped``: the total number of steps that was planned when the run was stopped. ``Run.stop`` sets it only at
      the end of a phase, because one rank alone may call it elsewhere.
    """

    def __init__(self, position: dict[str, Any]) -> None:
        self.phases: list[Phase] = []
        self._position = position

    def add(self, phase: Phase) -> None:
        """Append a phase. It continues the stream of the last one that has the same, unless that reads whole epochs."""
        same = [number for number, earlier in enumerate(self.phases) if phase.source.has_stream_of(earlier.source)]
        if same and self.phases[same[-1]].can_be_followed:
            phase.source.follow(self.phases[same[-1]].source)
            phase = replace(phase, follows=same[-1])
        self.phases.append(phase)

    @property
    def number(self) -> int:
        """The number of the current phase."""
        return self._position.get("phase", 0)

    @property
    def total_steps(self) -> int:
        """The upper limit on the number of steps. It changes with any phase's length, even if the total is unknown."""
        if all(phase.num_batches is not None for phase in self.phases):
            return sum(phase.num_steps for phase in self.phases)
        return UNKNOWN_STEPS + sum(int(phase.num_batches or phase.epochs or 0) for phase in self.phases)

    @property
    def plain_dataset(self) -> DatasetSource | None:
        """The source, if the step alone determines its samples. Such a run needs no position."""
        source = self.phases[0].source
        is_single = len(self.phases) == 1 and len(self.phases[0].rounds) == 1
        return source if is_single and isinstance(source, DatasetSource) else None

    @property
    def is_stopped(self) -> bool:
        """Whether the state records a stop, and the planned number of steps has not changed since."""
        return self._position.get("stopped") == self.total_steps

    @property
    def num_skipped(self) -> int:
        """The number of batches that :meth:`skip_to` has skipped."""
        return max(0, -self._start)

    def skip_to(self, step: int, batch: int, epoch: int, index: int) -> SourceCursor:
        """Continue at ``batch`` (batch ``index`` of ``epoch``) after ``step`` steps. Returns its cursor."""
        cursor = self.phases[0].source.cursor_at(batch, epoch, index)
        self._position.update(start=step - batch, source=self.phases[0].description, cursor=cursor)
        return cursor

    def start_at(self, step: int, positions: Sequence[Any]) -> None:
        """Count ``step`` steps of a new run as done, with each shard's stream at its position."""
        phase, *later = self.phases
        if not isinstance(phase.source, StreamSource) or later:
            raise TypeError("run.start_at needs a single call of run.steps, with a muster.Stream")
        cursor = phase.source.cursor_from(step // len(phase.rounds), positions)
        self._position.update(start=-step, source=phase.description, cursor=cursor)

    def check_position(self, step: int) -> None:
        """Raise an error if a loaded state does not belong to these phases."""
        advice = "change it back, or start over with --fresh"
        if self.number >= len(self.phases):
            raise RuntimeError(f"this run is in phase {self.number + 1}, which the program no longer has; {advice}")
        phase = self.phases[self.number]
        saved = self._position.get("source")
        is_plain = isinstance(phase.source, DatasetSource) and len(phase.rounds) == 1
        is_same = saved == phase.description or (saved is not None and phase.can_continue(saved, self._cursor))
        # A run on a plain dataset saves no description.
        if step > self._start and not is_same and not (saved is None and is_plain):
            if isinstance(phase.source, LoaderSource):
                # The description is stored in checkpoints, and does not name the batch size.
                advice = f"if you changed its batch size, dataset or seed, {advice}"
            raise RuntimeError(
                f"this run started with {saved or 'a dataset'}, but now has {phase.description}, so steps would read"
                f" different samples; {advice}"
            )
        if self._start > sum(earlier.num_steps for earlier in self.phases[: self.number]):
            raise RuntimeError(f"a phase that this run has completed has become shorter; {advice}")

    def is_phase_complete(self, step: int) -> bool:
        """Return whether the current phase has no steps left after ``step`` completed steps."""
        phase = self.phases[self.number]
        batch = (step - self._start) // len(phase.rounds)
        has_all_epochs = phase.epochs is not None and phase.source.has_read(phase.epochs, batch, self._cursor)
        return step - self._start >= phase.num_steps or has_all_epochs

    def is_complete(self, step: int) -> bool:
        """Return whether the last phase is complete."""
        return self.number + 1 == len(self.phases) and self.is_phase_complete(step)

    def may_begin_next_phase(self, step: int) -> bool:
        """Return whether the current phase is complete, and the run continues with another."""
        return self.number + 1 < len(self.phases) and self.is_phase_complete(step) and not self.is_stopped

    def record_stop(self) -> None:
        """Make a stop part of the state, so that it applies to every process that loads the state."""
        self._position["stopped"] = self.total_steps

    def begin_next_phase(self, step: int) -> None:
        """Make the next phase the current one, after ``step`` completed steps."""
        self._position.setdefault("samples", step * (self.phases[0].source.batch_size or 0))
        left = {**self._position.pop("left", {}), self.number: self._cursor}
        phase = self.phases[self.number + 1]
        cursor = phase.source.continued(left[phase.follows]) if phase.follows in left else None
        left.pop(phase.follows, None)
        # Another phase may be added when the job is resumed.
        if kept := {number: each for number, each in left.items() if self.phases[number].can_be_followed}:
            self._position["left"] = kept
        self._position.update(phase=self.number + 1, start=step, source=None, cursor=cursor)

    def seek(self, step: int) -> tuple[Phase, BatchPosition, int]:
        """Select the batch after ``step`` completed steps. Returns its phase, position and round number."""
        self._position.pop("stopped", None)
        phase = self.phases[self.number]
        batch, round_number = divmod(step - self._start, len(phase.rounds))
        return phase, phase.source.seek(batch, self._cursor), round_number

    def record_step(self, progress: StepProgress) -> None:
        """Move the position past the selected step."""
        if self.plain_dataset:
            return
        self._position["source"] = self.phases[self.number].description
        if progress.is_last_round:
            samples = self._position.get("samples", 0) + progress.num_samples
            epochs = self._position.get("epochs", 0)
            if progress.ends_epoch:
                epochs += 1
            self._position.update(cursor=progress.cursor, samples=samples, epochs=epochs)

    def trailer(self, seed: int) -> bytes:
        """Return the last bytes of the saved state, which ``muster ledger --verify`` reads to audit the samples."""
        if source := self.plain_dataset:
            return _TRAILER.pack(b"samples\x01", source.num_samples, source.batch_size, seed)
        return _TRAILER.pack(b"counted\x01", self._position.get("samples", 0), self._position.get("epochs", 0), 0)

    @property
    def _start(self) -> int:
        return self._position.get("start", 0)

    @property
    def _cursor(self) -> SourceCursor:
        return self._position.get("cursor")


class Steps(Generic[Item]):
    """The steps of a phase. Unlike a generator, it detects immediately when a ``for`` loop over it exits early."""

    def __init__(self, steps: Generator[Item, None, None], on_leave: Callable[[], None]) -> None:
        self._steps = steps
        self._on_leave = on_leave

    def __next__(self) -> Item:
        return next(self._steps)

    def __iter__(self) -> Iterator[Item]:
        # Only the loop refers to this generator, so leaving the loop closes it. A later loop can still resume.
        for step in self._steps:
            try:
                yield step
            except GeneratorExit:
                self._on_leave()
                raise

    def close(self) -> None:
        """Stop the processes that prefetch samples. No further steps are yielded."""
        self._steps.close()
