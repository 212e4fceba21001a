"""Connects the objects that a script has prepared to a run."""

import math
from collections.abc import Callable, Iterable, Iterator, Sized
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

import accelerate
import torch
from accelerate.utils import send_to_device
from torch import Tensor, nn
from torch.utils.data import DataLoader

from muster._adapter.batch_line import describe_shards
from muster._adapter.main_process import set_run, warn
from muster._host.console import print_line
from muster._internals import frames
from muster._loop.step import Step
from muster._origin import is_installed
from muster._plan import launch_plan
from muster._types import Batch
from muster._warnings import Kind
from muster.accelerate import _internals as internals
from muster.accelerate._batches import Batches, Stage
from muster.accelerate._checkpoints import Checkpoints, check_processes, position_of, read_record
from muster.accelerate._collectives import Collectives
from muster.accelerate._counters import Counters
from muster.accelerate._data import PreparedLoader, TrainingData
from muster.accelerate._epochs import Epochs
from muster.accelerate._evaluation import BatchMap
from muster.accelerate._monitor import Calls, Monitor
from muster.accelerate._objects import Objects
from muster.accelerate._rank_reads import RankReads
from muster.accelerate._run import Position, ScriptRun
from muster.accelerate._source import batch_index
from muster.accelerate._trackers import Trackers

if TYPE_CHECKING:
    from muster.accelerate._accelerator import Accelerator

_LOAD_FIRST = "read accelerator.completed_steps only after load_state and all other code that restores state"


class Training:
    """The training of one accelerator. ``stock`` is its ``super()``, and ``options`` are those of ``muster.Run``."""

    def __init__(self, accelerator: "Accelerator", stock: Any, num_shards: int, **options: Any) -> None:
        self._accelerator = accelerator
        self.num_shards = num_shards
        self._options = options
        self.calls = Calls()
        self.rank_reads = RankReads(num_shards)
        self.collectives = Collectives(num_shards)
        self.checkpoints = Checkpoints(
            accelerator,
            stock,
            progress=lambda: self.run.progress() if self.run else self._initial(),
            offsets=lambda: self.run.notes.values.get("offsets") if self.run else None,
        )
        self.trackers = Trackers(lambda *args: stock.init_trackers(*args))
        self.data: TrainingData | None = None
        self.run: ScriptRun | None = None
        self.epochs: Epochs | None = None
        # The checkpoint that the script has loaded before training.
        self.loaded: Path | None = None
        self._loaded_step: int | None = None
        # The state's versions when `keep_own_state` was called. The script may then restore more by itself.
        self._kept_versions: object = None
        # The number of unfinished loops over other loaders that began in the epoch loop, before any backward pass.
        self._num_side_loops = 0
        self._has_trained = False
        self._warnings: set[str] = set()

    @property
    def has_ended(self) -> bool:
        """Whether the script has left its epoch loop."""
        return self.epochs is not None and self.epochs.has_ended

    def stage(self) -> Stage:
        """Return the place of the script in the body of its loop."""
        return self.epochs.batches.stage if self.epochs and not self.has_ended else Stage.OUTSIDE

    def require_unstarted(self, name: str) -> None:
        """Raise an error if it is too late to add to the training state."""
        if self.run and not self.has_ended:
            raise RuntimeError(
                f"accelerator.{name} was called after the job's state was restored; call it before reading"
                " accelerator.completed_steps, and before accelerator.epochs"
            )

    def warn_script(self, message: str, *, kind: Kind) -> None:
        """Warn once about the use of the calling method, unless a library has called it."""
        if message not in self._warnings and not is_installed(frames.calling_module(depth=2)):
            self._warnings.add(message)
            warn(message, kind=kind)

    def start(self) -> ScriptRun:
        """Return the run. The first call restores the job's state."""
        accelerator = self._accelerator
        if self.run:
            return self.run
        if not (self.data and internals.models(accelerator) and internals.optimizers(accelerator)):
            raise RuntimeError(
                "pass the model, its optimizer and the training DataLoader to accelerator.prepare before using"
                " accelerator.completed_steps or accelerator.epochs"
            )
        self._accumulate = accelerator.gradient_accumulation_steps
        parts = {
            id(part): part for part in map(_unwrap, [*self._prepared(), *internals.registered_objects(accelerator)])
        }
        run = self.run = ScriptRun(
            *parts.values(),
            self.data,
            source=self.data.create_source(self._accumulate),
            settings={"mixed_precision": accelerator.mixed_precision},
            seed=self.data.seed,
            default_shards=self.num_shards,
            unfreeze=[part for part in internals.registered_objects(accelerator) if isinstance(part, nn.Module)],
            **self._options,
        )
        set_run(run)
        others = [loader.dataset for loader in internals.loaders(accelerator) if loader.training is None]
        self.rank_reads.check_data(run.source, self.data.seed, others)
        run.on_first(self.checkpoints.repair)
        initial = self._initial()
        run.start(initial)
        if self.loaded:
            self._loaded_step = initial.step
            # With `split_batches`, neither the global batch nor the schedule depends on the number of processes.
            if initial.step and not run.step and not accelerator.split_batches:
                is_explicit = self._options["shards"] is not None or launch_plan().has_explicit_shards
                schedulers = internals.schedulers(accelerator)
                check_processes(self.loaded, initial.step, schedulers, self.num_shards, is_explicit)
        if run.is_first:
            print_line(self._describe(run))
        return run

    def keep_own_state(self, folder: Path) -> None:
        """Stand in for a ``load_state`` that comes after the job's state was restored."""
        run = self.start()
        record = read_record(folder)
        if not run.step:
            if not (
                record and record.launch and record.launch == launch_plan().submission_id and record.offsets is not None
            ):
                raise RuntimeError(f"a new job cannot start from {folder} once its step was read; {_LOAD_FIRST}")
            # All ranks failed before the job's first checkpoint, so it repeats the steps that led to this folder.
            run.notes.values["offsets"] = record.offsets
            run.position["first_epoch"] = record.position.first_epoch
        self.loaded = folder
        self._loaded_step = record.position.step if record else None
        self._kept_versions = self._versions()
        if run.is_first:
            print_line(f"the job's own state is used instead of {folder}")

    def iterate_epochs(self, numbers: Iterable[int], caller: FrameType) -> Iterator[int]:
        """Return the epochs that the script must run."""
        if self.epochs:
            raise RuntimeError("accelerator.epochs was already called; use one loop for all epochs")
        run = self.start()
        if self._kept_versions is not None and self._kept_versions != self._versions():
            raise RuntimeError(f"the script has changed the job's restored state after load_state; {_LOAD_FIRST}")
        registered = internals.registered_objects(self._accelerator)
        prepared = {id(_unwrap(part)) for part in self._prepared()}
        unprepared = [part for part in registered if id(_unwrap(part)) not in prepared]
        objects = Objects([*self._prepared(), *registered], unprepared)
        if index := batch_index(caller):
            warn(
                f"the loop variable {index} counts the batches that this process has computed, which depends on the"
                " ranks and on restarts; if training depends on it, use accelerator.completed_steps instead",
                kind="unknowable",
            )
        saved = {*objects.saved_ids, id(self._accelerator.project_configuration)}
        counters = Counters(saved, run.notes, run.progress().step)
        if self._loaded_step is not None:
            self.calls.has_read_step = True
            counters.correct(self._loaded_step)
        monitor = Monitor(self.calls, counters, objects, self._accumulate, self.num_shards)
        self.epochs = Epochs(run, Batches(run, monitor, self._compute), monitor, on_end=self.rank_reads.watch)
        if self.loaded and isinstance(numbers, range) and numbers.step == 1:
            # The script starts at its checkpoint's epoch, which may be later than that of the job's own state.
            numbers = range(min(numbers.start, run.progress().first_epoch), numbers.stop)
        if isinstance(numbers, Sized) and not len(numbers) and (self._loaded_step or 0) > run.progress().step:
            raise RuntimeError(f"the job has not reached {self.loaded} yet; pass all epochs to accelerator.epochs")
        return self.epochs.iterate(numbers)

    def iterate_loader(self, loader: PreparedLoader) -> Iterator[Batch]:
        """Yield this rank's batches in an epoch's first pass over the training loader, and otherwise all batches."""
        data = loader.training
        if data and self.epochs and torch.is_grad_enabled() and (batches := self.epochs.claim_batches()):
            for batch in batches:
                self.collectives.is_whole = self.collectives.has_whole_sum = False
                yield send_to_device(batch, data.device, data.config.non_blocking) if data.device else batch
            return
        count = 1 if self.epochs and not self._has_trained else 0
        self._num_side_loops += count
        try:
            for batch in loader.whole:
                self.collectives.is_whole = True
                yield batch
        finally:
            self._num_side_loops -= count

    def map_batches(self, function: Callable[[Batch], Any], loader: DataLoader[Any]) -> list[Any]:
        """Return the output of ``function`` for each batch, with the help of any ranks that make the same call."""
        parts = [*self._prepared(), *internals.registered_objects(self._accelerator)]
        models = [part for part in parts if isinstance(part, nn.Module)]
        self.collectives.is_whole = True
        batch_map = BatchMap(function, loader, models, seed=self.data.seed if self.data else 0)
        return batch_map.run(self.run.all_gather if self.run else lambda message: [message])

    def backward(self, loss: Tensor, **options: Any) -> None:
        """Finish the current training batch."""
        if not (self.run and self.epochs) or self.stage() is Stage.OUTSIDE:
            raise RuntimeError(
                "accelerator.backward needs a batch of the training loader, which is the first one that was prepared;"
                " iterate over it once in each epoch of `for epoch in accelerator.epochs(range(num_epochs))`"
            )
        if self._num_side_loops:
            raise RuntimeError(
                "training reads from a second prepared loader, whose position would depend on the batches that this"
                " rank has computed; combine the datasets in one loader"
            )
        self._has_trained = True
        self.epochs.batches.backward(loss, **options)
        self.collectives.receive(self.run, loss)
        self.trackers.receive(self.run)

    def _compute(self, step: Step, loss: Tensor, **options: Any) -> None:
        assert self.run and self.data
        accelerator = self._accelerator
        value = loss.detach().float().mean()
        if accelerator.gradient_accumulation_steps != self._accumulate:
            raise RuntimeError("gradient_accumulation_steps changed during training; keep it constant")
        # As in DDP, all batches count equally. The run takes their mean, whereas Accelerate divides their sum by the
        # full number, even in a short last step.
        step.weigh(step._unit_weight())
        if (count := self.data.num_accumulated(step)) != self._accumulate:
            loss = loss * (count / self._accumulate)
        scaled: Any = loss if accelerator.scaler is None else accelerator.scaler.scale(loss)
        scaled.backward(**options)
        self.run.log(loss=value)
        self.trackers.contribute(step)
        self.collectives.contribute(step, value)

    def _prepared(self) -> list[Any]:
        accelerator = self._accelerator
        prepared = [
            *internals.models(accelerator),
            *internals.optimizers(accelerator),
            *internals.schedulers(accelerator),
            accelerator.scaler,
        ]
        return [part for part in prepared if part is not None]

    def _versions(self) -> object:
        registered = internals.registered_objects(self._accelerator)
        return self.start()._state.versions(), Objects(registered, registered).digest_registered()

    def _initial(self) -> Position:
        data = self.data
        accumulate = self._accelerator.gradient_accumulation_steps
        if not (self.loaded and data):
            return Position()
        return position_of(
            self.loaded, internals.optimizers(self._accelerator), lambda: math.ceil(data.length() / accumulate)
        )

    def _describe(self, run: ScriptRun) -> str:
        size = run.source.batch_size or self.num_shards
        shards = describe_shards(self.num_shards, size)
        text = (
            f"global batch size {size} for any number of ranks, in {shards}, as under `accelerate"
            f" launch --num_processes {self.num_shards}`"
        )
        if self.loaded and run.step:
            return f"{text}; the job's own state is used instead of {self.loaded}, unless you pass --fresh"
        return f"{text}; resuming from {self.loaded} at step {run.progress().step}" if self.loaded else text


def _unwrap(part: object) -> Any:
    if isinstance(part, accelerate.optimizer.AcceleratedOptimizer):
        return part.optimizer
    return part.scheduler if isinstance(part, accelerate.scheduler.AcceleratedScheduler) else part
