"""Writes and deletes Lightning's checkpoint files.

Every rank records which files to write or delete, but only rank 0 performs these operations. If rank 0 fails, its
replacement completes the pending operations, so no checkpoint is lost.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

from muster._adapter.folders import mirror, output_path, portable
from muster._adapter.staging import remove_abandoned, staging_folder
from muster._plan import launch_plan
from muster._probe.profiler import CHECKPOINTS, PROFILER
from muster._types import StateDict, StrPath
from muster.lightning import _internals as internals
from muster.lightning._record import JobRecord

_STAGING_PREFIX = ".muster-partial-"


class Checkpoints:
    """A trainer's checkpoint file operations. During training, pending operations are saved in the training state."""

    def __init__(self, trainer: Trainer, record: JobRecord) -> None:
        self._trainer = trainer
        self._record = record
        self.is_training = False
        # The number of requests for each step and path. A request that only one rank makes renumbers no others.
        self._counts: dict[tuple[int, str], int] = {}
        # The label, kind, path and arguments of each operation that rank 0 may not have completed yet.
        self._pending: list[tuple[str, str, str, Any]] = []
        # The operations of the state that was loaded last, and those that belong to a fork's parent.
        self._loaded: list[tuple[str, str, str]] = []
        self._inherited: list[tuple[str, str, str]] = []
        # The path whose existence a `ModelCheckpoint` has checked last.
        self._checked_path: str | None = None
        # The paths of the existing checkpoints. They are tracked in memory, because ranks that checked the disk could
        # get different answers while rank 0 is writing.
        self._existing: set[str] = set()

    def choose_folders(self) -> None:
        """Give all ranks the same directory for each ``ModelCheckpoint``, even if its name contains a timestamp."""
        if not launch_plan().is_on_rank:
            return
        trainer = self._trainer
        root = self._trainer.default_root_dir
        # With any other logger, `version` is available only on rank 0.
        has_version = trainer.logger is None or isinstance(trainer.logger, CSVLogger | TensorBoardLogger)
        for callback in self._callbacks():
            if callback.dirpath is None and not has_version:
                callback.dirpath = os.path.join(root, self._record.job, "checkpoints")
            elif callback.dirpath is not None and "://" not in str(callback.dirpath):
                folder = self._record.get_or_choose(callback.state_key, partial(portable, callback.dirpath))
                mirror(folder, callback.dirpath)
                callback.dirpath = os.path.realpath(folder)
            elif callback.dirpath is not None:
                callback.dirpath = output_path(str(callback.dirpath))

    def begin_training(self) -> None:
        """Patch the ``ModelCheckpoint`` callbacks, so that their file operations go through this object."""
        self._existing = set(self._record.get_or_choose("existing checkpoints", self._list_files))
        self.is_training = True
        for callback in self._callbacks():
            callback.file_exists = self._file_exists
            internals.link_checkpoint.set(callback, lambda _, target, path: self._request("link", path, str(target)))

    def end_training(self) -> None:
        """Complete all pending operations, because any rank may read the checkpoints after training."""
        self.is_training = False
        self.flush()

    def release_callbacks(self) -> None:
        """Restore the callback methods that :meth:`begin_training` patched."""
        self.is_training = False
        for callback in self._callbacks():
            for name in ("file_exists", internals.link_checkpoint.name):
                vars(callback).pop(name, None)

    def save(self, path: StrPath, weights_only: bool | None, storage_options: object) -> None:
        """Request a checkpoint of the current state."""
        trainer = self._trainer
        position = {
            "epoch": trainer.current_epoch,
            "loops": internals.loop_states(internals.checkpoint_connector(trainer)),
        }
        self._request("save", path, (bool(weights_only), storage_options, position))

    def remove(self, path: StrPath) -> None:
        """Request the deletion of a checkpoint."""
        self._request("remove", path, None)

    def flush(self) -> None:
        """Run the pending operations that no rank has completed yet."""
        for label, kind, path, arguments in self._pending:
            if (label, kind, path) not in self._inherited:
                self._run_once(f"checkpoint {label} {path}", partial(self._execute, kind, path, arguments))
        if not self.is_training or not launch_plan().is_on_rank:
            self._pending = []

    def ignore_inherited(self, step: int) -> None:
        """Keep a fork from repeating its parent's operations, which would overwrite the parent's later files."""
        if launch_plan().branch_step == step:
            self._inherited = self._loaded

    def pending_keys(self) -> list[tuple[str, str, str]]:
        """Return the identities of the pending operations."""
        return [operation[:3] for operation in self._pending]

    def discard_completed(self, keys: list[tuple[str, str, str]]) -> None:
        """Drop operations that rank 0 has completed."""
        self._pending = [operation for operation in self._pending if operation[:3] not in keys]

    def requests(self) -> tuple[Any, Any]:
        """Return the pending operations. They differ between ranks if a hook saves by the rank or the clock."""
        return self._counts, self._pending

    def load_requests(self, requests: tuple[Any, Any]) -> None:
        """Restore the state returned by :meth:`requests`."""
        self._counts, self._pending = requests

    def state_dict(self) -> StateDict:
        """Return the callbacks' files and private state."""
        fields = [
            {key: vars(callback)[key] for key in internals.CHECKPOINT_FIELDS if key in vars(callback)}
            for callback in self._callbacks()
        ]
        return {"existing": sorted(self._existing), "fields": fields}

    def load_state_dict(self, state: StateDict) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        self._existing = set(state["existing"])
        # Earlier releases saved the pending operations here.
        self._pending = state.get("due", self._pending)
        self._loaded = self.pending_keys()
        for callback, fields in zip(self._callbacks(), state["fields"], strict=False):
            vars(callback).update(fields)

    def _file_exists(self, path: StrPath, *_: object, **__: object) -> bool:
        self._checked_path = str(path)
        return str(path) in self._existing

    def _request(self, kind: str, path: StrPath, arguments: Any) -> None:
        path = output_path(str(path))
        step = self._trainer.global_step
        if self.is_training:
            self._counts = {key: count for key, count in self._counts.items() if key[0] == step}
        self._counts[step, path] = count = self._counts.get((step, path), 0) + 1
        self._pending.append((f"{step}.{count}", kind, path, arguments))
        if kind == "remove":
            self._existing.discard(path)
        elif path == self._checked_path:
            self._existing.add(path)
        self._checked_path = None
        if not self.is_training or self._is_writer():
            self.flush()

    def _is_writer(self) -> bool:
        return self._trainer.is_global_zero

    def _run_once(self, key: str, action: Callable[[], None]) -> None:
        self._record.run_once(key, action)

    @PROFILER.within(CHECKPOINTS)
    def _execute(self, kind: str, path: str, arguments: Any) -> None:
        checkpoint_io = self._trainer.strategy.checkpoint_io
        if kind == "remove":
            checkpoint_io.remove_checkpoint(path)
        elif kind == "save":
            weights_only, storage_options, position = arguments
            checkpoint = internals.checkpoint_connector(self._trainer).dump_checkpoint(weights_only)
            # After a failover, the new rank 0 writes the file once the step has ended and the trainer's counters have
            # advanced. Use the counters from the time of the request.
            checkpoint.update(position)
            with replacing(path) as partial_path:
                checkpoint_io.save_checkpoint(checkpoint, partial_path, storage_options=storage_options)
        elif os.path.abspath(arguments) != os.path.abspath(path):
            with replacing(path) as partial_path:
                os.symlink(os.path.relpath(arguments, os.path.dirname(path)), partial_path)

    def _callbacks(self) -> list[ModelCheckpoint]:
        return [callback for callback in self._trainer.callbacks if isinstance(callback, ModelCheckpoint)]

    def _list_files(self) -> list[str]:
        found = []
        for callback in self._callbacks():
            folder = str(callback.dirpath)
            filesystem = get_filesystem(folder)
            depth = 1 + (callback.filename or "").count("/")
            # The file system lists absolute paths without a protocol.
            prefix = internals.strip_protocol(filesystem, folder)
            paths = self._find(filesystem, folder, depth) if filesystem.exists(folder) else []
            names = (os.path.relpath(path, prefix) for path in paths if path.endswith(callback.FILE_EXTENSION))
            found += [os.path.join(folder, name) for name in names]
        return found

    def _find(self, filesystem: Any, folder: str, depth: int) -> list[str]:
        return filesystem.find(folder, maxdepth=depth)


@contextmanager
def replacing(path: str) -> Iterator[str]:
    """Yield a temporary path, and rename it afterwards, so that a crash cannot leave a truncated checkpoint."""
    if "://" in path:
        # Uploads to object stores are already atomic.
        yield path
        return
    target = Path(path)
    remove_abandoned(target.parent, _STAGING_PREFIX)
    with staging_folder(target.parent, _STAGING_PREFIX) as staging:
        partial_path = staging / f"{target.name}.partial"
        yield str(partial_path)
        os.replace(partial_path, path)
