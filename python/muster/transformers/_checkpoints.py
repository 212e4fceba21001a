"""The ``checkpoint-N`` directories in ``output_dir``. They are created and deleted atomically.

Only rank 0 writes them, with the other members if it is in a replica group. If it fails, its replacement completes the
write.
"""

import os
import re
import shutil
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerControl, TrainerState
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint

from muster._adapter.staging import remove_abandoned, staging_folder
from muster._host.polling import backing_off
from muster._plan import launch_plan
from muster._probe.profiler import CHECKPOINTS, PROFILER
from muster._serialize import dumps, loads
from muster.transformers import _internals as internals
from muster.transformers._process import is_first, takes_part_in_saving, warn
from muster.transformers._progress import Progress

_NAME = re.compile(r"checkpoint-(\d+)")
_STAGING_PREFIX = "_partial-"
_TRAINER_STATE_FILE = "trainer_state.json"
PROGRESS_FILE = "muster_state.bin"

# How long other ranks wait for rank 0 to write the best checkpoint.
_WAIT_S = 60
_POLL_INTERVAL_S = 0.05


class Checkpoints:
    """Writes, rotates and loads a trainer's checkpoints, in the stock format."""

    def __init__(self, trainer: Trainer, progress: Progress) -> None:
        self._trainer = trainer
        self._progress = progress
        # The directory in which the stock code writes, while a checkpoint is being saved.
        self.staging: str | None = None

    def save(self) -> None:
        """Record this step's checkpoint in every rank's state, and write it on rank 0."""
        state = self._trainer.state
        self._progress.counters.saved_step = state.global_step
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = self._path(state.global_step)
        if takes_part_in_saving():
            self._write()

    def repair(self) -> None:
        """Finish the last step's checkpoint, in case the previous rank 0 failed while saving it."""
        trainer = self._trainer
        if is_first():
            remove_abandoned(self._folder, _STAGING_PREFIX)
        if self._progress.counters.saved_step == trainer.state.global_step:
            if trainer._profile.edits_checkpoints(trainer) or not self._agree(self._is_written()):
                self._write()
            elif is_first():
                self._rotate()
            trainer.callback_handler.on_save(trainer.args, trainer.state, TrainerControl())

    def resolve(self, resume: str | os.PathLike[str] | bool) -> str:
        """Return the directory that ``resume_from_checkpoint`` refers to."""
        if isinstance(resume, bool):
            path = get_last_checkpoint(self._folder) if self._folder.is_dir() else None
        else:
            path = os.fspath(resume)
        if path is None:
            raise ValueError(f"resume_from_checkpoint=True, but {self._folder} has no checkpoint; pass None to start")
        if not Path(path, _TRAINER_STATE_FILE).is_file():
            raise ValueError(
                f"cannot resume from {path}, which has no {_TRAINER_STATE_FILE}; pass a checkpoint-N directory, or load"
                " a saved model with from_pretrained"
            )
        if not TrainerState.load_from_json(os.path.join(path, _TRAINER_STATE_FILE)).global_step:
            raise ValueError(f"cannot resume from {path}, which was saved before the first step; pass None to start")
        return path

    def load(self, path: str, steps_per_epoch: int | None) -> bool:
        """Load the model, the optimizer and the trainer's state. Returns whether this launch of the job saved them."""
        trainer = self._trainer
        internals.load_model(trainer, path)
        internals.load_optimizer_and_scheduler(trainer, path)
        if trainer.accelerator.scaler is not None:
            internals.load_scaler(trainer, path)
        loaded = TrainerState.load_from_json(os.path.join(path, _TRAINER_STATE_FILE))
        file = Path(path, PROGRESS_FILE)
        extra_state = loads(file.read_bytes()) if file.is_file() else {}
        self._progress.resume(loaded, extra_state)
        if not extra_state:
            internals.load_callback_state(trainer)
        if steps_per_epoch is not None:
            self._progress.counters.position = divmod(loaded.global_step, steps_per_epoch)
        elif not extra_state:
            self._progress.counters.position = int(loaded.epoch), round(loaded.epoch % 1 * loaded.max_steps)
        return launch_plan().submission_id is not None and extra_state.get("submission") == launch_plan().submission_id

    def finish(self) -> None:
        """After training, load the best model if that is requested, and apply ``save_total_limit=1``."""
        trainer = self._trainer
        best = self._trainer.state.best_model_checkpoint
        if best is None:
            return
        if trainer.args.load_best_model_at_end:
            if self._agree(self._wait_for(best)):
                internals.load_best_model(trainer)
            elif is_first():
                raise FileNotFoundError(
                    f"load_best_model_at_end needs {best}, which this rank cannot find; keep output_dir on a file"
                    " system that all nodes share, and do not delete the checkpoint"
                )
        if is_first() and trainer.args.save_total_limit == 1 and os.path.isdir(best):
            for path in self._existing():
                if not path.samefile(best):
                    self._delete(path)
        elif not os.path.isdir(best):
            warn(f"the best checkpoint, {best}, does not exist", kind="service")

    @property
    def _folder(self) -> Path:
        return Path(self._trainer.args.output_dir)

    def _path(self, step: int) -> str:
        return os.path.join(self._trainer.args.output_dir, f"checkpoint-{step}")

    @PROFILER.within(CHECKPOINTS)
    def _write(self) -> None:
        trainer = self._trainer
        path = Path(self._path(self._trainer.state.global_step))
        # Rebuild `stateful_callbacks`. The stock code would keep appending to the entry of a callback class that occurs
        # twice, and would fail for a callback that was added later.
        exportable = [
            callback for callback in trainer.callback_handler.callbacks if isinstance(callback, ExportableState)
        ]
        trainer.state.stateful_callbacks = TrainerState(
            stateful_callbacks=[*exportable, trainer.control]
        ).stateful_callbacks
        self._folder.mkdir(parents=True, exist_ok=True)
        with staging_folder(self._folder, _STAGING_PREFIX) if is_first() else nullcontext() as own:
            self.staging = self._agree(own and str(own))
            best = trainer.state.best_model_checkpoint
            try:
                self._save_stock_files()
            finally:
                self.staging = None
            # The stock code may have pointed `best_model_checkpoint` into the staging directory.
            saved_best = trainer.state.best_model_checkpoint
            trainer.state.best_model_checkpoint = best
            if own is None:
                return
            written = own / path.name
            if saved_best != best:
                trainer.state.save_to_json(str(written / _TRAINER_STATE_FILE))
            extra_state = {**self._progress.extra_state(), "submission": launch_plan().submission_id}
            (written / PROGRESS_FILE).write_bytes(dumps(extra_state))
            if path.exists():
                _discard(path, own)
            written.rename(path)
        if trainer.args.push_to_hub:
            internals.push_checkpoint(trainer, str(path))
        self._rotate()

    def _save_stock_files(self) -> None:
        internals.save_checkpoint(self._trainer, self._trainer.model, None)

    def _agree(self, value: object) -> Any:
        """Return one value for all processes that save or load together."""
        return value

    def _is_written(self) -> bool:
        """Return whether this step's checkpoint exists and was written by this run."""
        try:
            saved = loads(Path(self._path(self._trainer.state.global_step), PROGRESS_FILE).read_bytes())
        except FileNotFoundError:
            return False
        return repr(saved["counters"]["total_loss"]) == repr(self._progress.counters.total_loss)

    def _wait_for(self, best: str) -> bool:
        """Return whether the best checkpoint exists, waiting for it if rank 0 may still be writing it."""
        if best != self._path(self._trainer.state.global_step) or self._progress.counters.saved_step is None:
            return os.path.isdir(best)
        deadline = time.monotonic() + _WAIT_S
        pauses = backing_off(_POLL_INTERVAL_S)
        while not self._is_written() and not is_first() and time.monotonic() < deadline:
            time.sleep(next(pauses))
        return self._is_written()

    def _existing(self) -> list[Path]:
        """Return the checkpoints from oldest to newest. Those after the current step are left from an earlier run."""
        steps = {path: int(match[1]) for path in self._folder.iterdir() if (match := _NAME.fullmatch(path.name))}
        return sorted(steps, key=lambda path: (steps[path] <= self._trainer.state.global_step, steps[path]))

    def _rotate(self) -> None:
        limit = self._trainer.args.save_total_limit
        best = self._trainer.state.best_model_checkpoint
        if limit is not None and limit > 0:
            existing = self._existing()
            removable = [path for path in existing[:-1] if best is None or path.resolve() != Path(best).resolve()]
            for path in removable[: max(0, len(existing) - limit)]:
                self._delete(path)

    def _delete(self, path: Path) -> None:
        with staging_folder(self._folder, _STAGING_PREFIX) as staging:
            _discard(path, staging)


def _discard(checkpoint: Path, staging: Path) -> None:
    """Remove a checkpoint from its folder atomically. It is deleted with ``staging``."""
    if launch_plan().sandbox_folder and not checkpoint.is_symlink():
        # To rename a checkpoint of the real run, the sandbox would have to copy it.
        shutil.rmtree(checkpoint)
    else:
        checkpoint.rename(staging / "discarded")
