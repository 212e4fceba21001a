"""Accelerate's own checkpoints, with the position in the data."""

import json
import os
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from accelerate import Accelerator

from muster._adapter.main_process import is_first, warn
from muster._adapter.staging import remove_abandoned, staging_folder
from muster._plan import launch_plan
from muster._types import StrPath
from muster._warnings import Refusal
from muster.accelerate import _internals as internals
from muster.accelerate._run import Position

_POSITION_FILE = "muster.json"
_PREFIX = "checkpoint_"
_STAGING_PREFIX = ".muster-partial-"


@dataclass
class Record:
    """The contents of ``muster.json``. Earlier releases, and users, write only the position."""

    position: Position
    shards: int | None
    # The `submission_id` of the writer.
    launch: str | None
    # The script's step counters, each with its difference from the step.
    offsets: dict[str, int] | None


class Checkpoints:
    """Writes and reads the folders of ``save_state``. The callables return the current values for a ``Record``."""

    def __init__(
        self,
        accelerator: Accelerator,
        stock: Accelerator,
        progress: Callable[[], Position],
        offsets: Callable[[], dict[str, int] | None],
    ) -> None:
        self._stock = stock
        self._offsets = offsets
        self._accelerator = accelerator
        self._progress = progress
        # The last checkpoint that this process has left to the main one.
        self._delegated: tuple[Path, Position, dict[str, Any]] | None = None

    def save(self, output_dir: Any, options: dict[str, Any], is_replay: bool) -> Path:
        """Save a checkpoint on the main process."""
        project = self._accelerator.project_configuration
        if project.automatic_checkpoint_naming:
            numbered = self._numbered()
            if is_replay and numbered and _read_position(numbered[max(numbered)]) == self._progress():
                return numbered[max(numbered)]
            # Only the process that wrote the earlier checkpoints has counted them.
            project.iteration = max([project.iteration, *(number + 1 for number in numbered)])
            output_dir = Path(project.project_dir, "checkpoints", f"{_PREFIX}{project.iteration}")
        folder = Path(output_dir)
        if is_first():
            self._write(folder, options)
            project.iteration += 1
        else:
            self._delegated = folder, self._progress(), options
        return folder

    def repair(self) -> None:
        """Write the checkpoint of the last step, if the previous main process has not."""
        if self._delegated:
            folder, position, options = self._delegated
            self._delegated = None
            if position == self._progress() and _read_position(folder) != position:
                self._write(folder, options)

    def load(self, input_dir: StrPath | None, *args: Any, **kwargs: Any) -> Path:
        """Load a checkpoint, and return its folder."""
        accelerator = self._accelerator
        folder = self.locate(input_dir)
        registered = internals.registered_objects(accelerator)
        if registered and internals.load_hooks(accelerator) and not any(folder.glob("custom_checkpoint_*")):
            # The scripts of diffusers save their moving average only through hooks.
            warn(
                f"{folder} has no registered objects, so only the script's own hooks can restore them",
                kind="unknowable",
            )
            internals.registered_objects.set(accelerator, [])
        try:
            self._stock.load_state(str(folder), *args, **kwargs)
        finally:
            internals.registered_objects.set(accelerator, registered)
        return folder

    def locate(self, input_dir: StrPath | None) -> Path:
        """Return the folder that an argument of ``load_state`` refers to."""
        if input_dir is not None:
            return Path(input_dir).expanduser()
        if not (numbered := self._numbered()):
            raise ValueError("load_state found no checkpoint; pass its folder, or use automatic_checkpoint_naming")
        return numbered[max(numbered)]

    def _write(self, folder: Path, options: dict[str, Any]) -> None:
        accelerator = self._accelerator
        project = self._accelerator.project_configuration
        # A restarted script that resumes from the latest checkpoint must not find an incomplete one.
        parent = folder if folder.is_dir() else folder.parent
        remove_abandoned(parent, _STAGING_PREFIX)
        with staging_folder(parent, _STAGING_PREFIX) as staging:
            written = staging / folder.resolve().name
            accelerator.project_configuration = replace(project, automatic_checkpoint_naming=False)
            try:
                self._stock.save_state(str(written), **options)
            finally:
                accelerator.project_configuration = project
            origin = {
                "shards": accelerator.state.num_processes,
                "launch": launch_plan().submission_id,
                "offsets": self._offsets(),
            }
            (written / _POSITION_FILE).write_text(json.dumps(self._progress()._asdict() | origin))
            _move(written, folder)
        if project.total_limit:
            for _, old in sorted(self._numbered().items())[: -project.total_limit]:
                shutil.rmtree(old)

    def _numbered(self) -> dict[int, Path]:
        project = self._accelerator.project_configuration
        if not project.automatic_checkpoint_naming:
            return {}
        folders = Path(project.project_dir, "checkpoints").glob(f"{_PREFIX}*")
        return {int(text): folder for folder in folders if (text := folder.name.removeprefix(_PREFIX)).isdecimal()}


def position_of(folder: Path, optimizers: Sequence[Any], steps_per_epoch: Callable[[], int]) -> Position:
    """Return the position of a checkpoint that was loaded. For a stock one, it follows from the optimizer's state."""
    if position := _read_position(folder):
        return position
    counts = [int(state["step"]) for each in optimizers for state in each.state.values() if "step" in state]
    if not counts:
        raise ValueError(
            f"{folder} does not record its step, and its optimizer does not count steps; add a file {_POSITION_FILE}"
            ' such as {"step": 250, "epoch": 2, "step_in_epoch": 50}'
        )
    return Position(max(counts), *divmod(max(counts), steps_per_epoch()))


def check_processes(folder: Path, step: int, schedulers: Sequence[Any], num_shards: int, is_explicit: bool) -> None:
    """Refuse a checkpoint of another number of processes, unless the user has chosen the number of shards."""
    count = _count_processes(folder, step, schedulers)
    if count is None:
        warn(
            f"{folder} does not show how many processes saved it; unless their number was {num_shards}, the global"
            " batch changes, so start over with --fresh, and pass that number as --shards",
            kind="unknowable",
        )
    elif count != num_shards:
        processes = "1 process" if count == 1 else f"{count} processes"
        options = f"--shards {count} --nproc {count}" if count < num_shards else f"--shards {count}"
        message = (
            f"{folder} was trained with {processes}, but this job trains as {num_shards}, which changes the global"
            " batch, the position in the data and the learning rate schedule; to continue unchanged, start over with"
            f" `muster run --fresh {options}`, or pass shards={count} to the Accelerator"
        )
        choice = f"--shards {num_shards} or shards={num_shards}"
        if not is_explicit:
            raise Refusal(f"{message}. If the change is intended, pass {choice}")
        warn(f"{message} ({choice})", kind="accepted")


def _count_processes(folder: Path, step: int, schedulers: Sequence[Any]) -> int | None:
    if (record := read_record(folder)) and record.shards:
        return record.shards
    # Each process saves its generators, unless only the main one calls `save_state`, or the disk is not shared.
    num_files = len(list(folder.glob("random_states_*.pkl")))
    counts = [num_files] if num_files > 1 else []
    for prepared in schedulers:
        # A prepared scheduler steps once for each process.
        count, remainder = divmod(getattr(prepared.scheduler, "last_epoch", 0), step)
        if prepared.step_with_optimizer and count > 0 and not remainder:
            counts.append(count)
    return max(counts, default=None)


def read_record(folder: Path) -> Record | None:
    """Return the record of a checkpoint, or None for a stock one."""
    file = folder / _POSITION_FILE
    if not file.is_file():
        return None
    try:
        values = dict(json.loads(file.read_text()))
        origin = {name: values.pop(name, None) for name in ("shards", "launch", "offsets")}
        return Record(Position(**values), **origin)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{file} is invalid ({error}); it needs the integers {', '.join(Position._fields)}") from error


def _read_position(folder: Path) -> Position | None:
    record = read_record(folder)
    return record.position if record else None


def _move(source: Path, target: Path) -> None:
    """Move a file or folder. An existing folder keeps its other files, and gets the position last."""
    if not target.is_dir():
        os.replace(source, target)
        return
    for path in sorted(source.iterdir(), key=lambda path: path.name == _POSITION_FILE):
        _move(path, target / path.name)
