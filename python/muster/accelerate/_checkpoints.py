"""Accelerate's own checkpoints, with the position in the data."""

import json
import os
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import accelerate
from accelerate import Accelerator

from muster._adapter.main_process import is_first, warn
from muster._adapter.staging import remove_abandoned, staging_folder
from muster._types import StrPath
from muster.accelerate import _internals as internals
from muster.accelerate._run import Position

_POSITION_FILE = "muster.json"
_PREFIX = "checkpoint_"
_STAGING_PREFIX = ".muster-partial-"


class Checkpoints:
    """Writes and reads the folders of ``save_state``. ``progress`` returns the current position."""

    def __init__(self, accelerator: Accelerator, progress: Callable[[], Position]) -> None:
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
        folder = self._locate(input_dir)
        registered = internals.registered_objects(accelerator)
        if registered and internals.load_hooks(accelerator) and not any(folder.glob("custom_checkpoint_*")):
            # The scripts of diffusers save their moving average only through hooks.
            warn(f"{folder} has no registered objects, so only the script's own hooks can restore them")
            internals.registered_objects.set(accelerator, [])
        try:
            accelerate.Accelerator.load_state(accelerator, str(folder), *args, **kwargs)
        finally:
            internals.registered_objects.set(accelerator, registered)
        return folder

    def _locate(self, input_dir: StrPath | None) -> Path:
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
                accelerate.Accelerator.save_state(accelerator, str(written), **options)
            finally:
                accelerator.project_configuration = project
            (written / _POSITION_FILE).write_text(json.dumps(self._progress()._asdict()))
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


def _read_position(folder: Path) -> Position | None:
    file = folder / _POSITION_FILE
    try:
        return Position(**json.loads(file.read_text())) if file.is_file() else None
    except (TypeError, ValueError) as error:
        raise ValueError(f"{file} is invalid ({error}); it needs the integers {', '.join(Position._fields)}") from error


def _move(source: Path, target: Path) -> None:
    """Move a file or folder. An existing folder keeps its other files, and gets the position last."""
    if not target.is_dir():
        os.replace(source, target)
        return
    for path in sorted(source.iterdir(), key=lambda path: path.name == _POSITION_FILE):
        _move(path, target / path.name)
