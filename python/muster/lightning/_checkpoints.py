"""Lightning's checkpoint files.

Every rank records which files to write or delete, but only the first rank (rank 0) does so. If it fails, the rank that
replaces it completes the pending operations, so no file is lost.
"""

import os
from functools import partial
from typing import Any

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

from muster.lightning._code import is_caller_rank_local
from muster.lightning._record import JobRecord, is_on_rank

# The attributes that `ModelCheckpoint` needs to continue, but leaves out of its `state_dict` or does not load from it.
_FIELDS = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation", "current_score")


class Checkpoints:
    """The file operations of a trainer. During training, the last step's operations are part of the training state."""

    def __init__(self, trainer: Trainer, record: JobRecord) -> None:
        self._trainer, self._record = trainer, record
        self.is_training = False
        self.num_requested = 0
        # The number, kind, path and arguments of each operation that the first rank may not have carried out.
        self._pending: list[tuple[int, str, str, Any]] = []
        # The checkpoint files that exist. Checking the disk instead would give ranks different answers while the first
        # rank is writing.
        self._existing: set[str] = set()

    def choose_folders(self) -> None:
        """Give all ranks the same folder for each ``ModelCheckpoint``, even if its name contains the time."""
        trainer, root = self._trainer, self._trainer.default_root_dir
        # Other loggers reveal their version only to the first rank.
        has_version = trainer.logger is None or isinstance(trainer.logger, CSVLogger | TensorBoardLogger)
        for callback in self._callbacks() if is_on_rank() else ():
            if callback.dirpath is None and not has_version:
                callback.dirpath = os.path.join(root, self._record.job, "checkpoints")
            elif callback.dirpath is not None and "://" not in str(callback.dirpath):
                folder = self._record.get_or_choose(callback.state_key, partial(os.path.relpath, callback.dirpath))
                callback.dirpath = os.path.realpath(folder)

    def begin_training(self) -> None:
        """Take over the file operations of the ``ModelCheckpoint`` callbacks."""
        self.is_training, self._existing = (
            True,
            set(self._record.get_or_choose("existing checkpoints", self._list_files)),
        )
        for callback in self._callbacks():
            callback.file_exists = lambda path, *_: str(path) in self._existing
            callback._link_checkpoint = lambda _, target, path: self._request("link", path, str(target))

    def end_training(self) -> None:
        """Make sure that all files exist, because any rank may read them next."""
        self.is_training = False
        self.flush()

    def release_callbacks(self) -> None:
        """Reverse the changes of :meth:`begin_training` to the callbacks."""
        self.is_training = False
        for callback in self._callbacks():
            for name in ("file_exists", "_link_checkpoint"):
                vars(callback).pop(name, None)

    def save(self, path: Any, weights_only: bool | None, storage_options: Any) -> None:
        """Request a checkpoint of the current state."""
        trainer = self._trainer
        position = {"epoch": trainer.current_epoch, "loops": trainer._checkpoint_connector._get_loops_state_dict()}
        self._request("save", path, (bool(weights_only), storage_options, position))

    def remove(self, path: Any) -> None:
        """Request that a checkpoint is deleted."""
        self._request("remove", path, None)

    def flush(self) -> None:
        """Carry out the operations that no rank has completed."""
        for number, kind, path, arguments in self._pending:
            self._record.run_once(f"checkpoint {number} {path}", partial(self._execute, kind, path, arguments))
        if not self.is_training or not is_on_rank():
            self._pending = []

    def discard_completed(self, num_requested: int) -> None:
        """Drop the operations up to a number, which the first rank is known to have carried out."""
        self._pending = [operation for operation in self._pending if operation[0] > num_requested]

    def state_dict(self) -> dict[str, Any]:
        """Return the pending operations, and the private state of the callbacks."""
        fields = [
            {key: vars(callback)[key] for key in _FIELDS if key in vars(callback)} for callback in self._callbacks()
        ]
        return {"count": self.num_requested, "due": self._pending, "existing": sorted(self._existing), "fields": fields}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Reverse :meth:`state_dict`."""
        self.num_requested, self._pending, self._existing = state["count"], state["due"], set(state["existing"])
        for callback, fields in zip(self._callbacks(), state["fields"], strict=False):
            vars(callback).update(fields)

    def _request(self, kind: str, path: Any, arguments: Any) -> None:
        path = str(path)
        if self.is_training and is_caller_rank_local():
            # The other ranks may not make this call, so it cannot be part of the state.
            if self._trainer.is_global_zero:
                self._execute(kind, path, arguments)
            return
        self.num_requested += 1
        self._pending.append((self.num_requested, kind, path, arguments))
        (self._existing.discard if kind == "remove" else self._existing.add)(path)
        if self._trainer.is_global_zero or not self.is_training:
            self.flush()

    def _execute(self, kind: str, path: str, arguments: Any) -> None:
        checkpoint_io = self._trainer.strategy.checkpoint_io
        # A kill must not leave half a file under the final name. Object stores publish an upload only at its end.
        partial_path = path if "://" in path else f"{path}.partial"
        if kind == "remove":
            checkpoint_io.remove_checkpoint(path)
            return
        if kind == "link":
            if os.path.abspath(arguments) == os.path.abspath(path):
                return
            if os.path.lexists(partial_path):
                os.remove(partial_path)
            os.symlink(os.path.relpath(arguments, os.path.dirname(path)), partial_path)
        else:
            weights_only, storage_options, position = arguments
            checkpoint = self._trainer._checkpoint_connector.dump_checkpoint(weights_only)
            # A replacement first rank writes the file after the step has ended, when the trainer's counters have
            # already advanced. Use the counters from the time of the request.
            checkpoint.update(position)
            checkpoint_io.save_checkpoint(checkpoint, partial_path, storage_options=storage_options)
        if partial_path != path:
            os.replace(partial_path, path)

    def _callbacks(self) -> list[ModelCheckpoint]:
        return [callback for callback in self._trainer.callbacks if isinstance(callback, ModelCheckpoint)]

    def _list_files(self) -> list[str]:
        found = []
        for callback in self._callbacks():
            folder = str(callback.dirpath)
            filesystem, depth = get_filesystem(folder), 1 + (callback.filename or "").count("/")
            # The file system lists absolute paths without a protocol.
            prefix = filesystem._strip_protocol(folder)
            paths = filesystem.find(folder, maxdepth=depth) if filesystem.exists(folder) else []
            names = (os.path.relpath(path, prefix) for path in paths if path.endswith(callback.FILE_EXTENSION))
            found += [os.path.join(folder, name) for name in names]
        return found
