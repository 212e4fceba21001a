"""Lightning's checkpoint files in a replica group. All members of one group carry out each operation together."""

import os
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from muster._adapter.groups import broadcast, saving_optimizers
from muster._groups.fsdp import FsdpModules
from muster._plan import launch_plan
from muster.lightning import _internals as internals
from muster.lightning._checkpoints import Checkpoints, replacing
from muster.lightning._support import refuse


class GroupCheckpoints(Checkpoints):
    """Checkpoints that are files, or directories with one file per member. Position 0 renames and deletes them."""

    def begin_training(self) -> None:
        for callback in self._callbacks():
            _require_local(str(callback.dirpath))
        self.in_first_group: bool = launch_plan().group_setting("in_first_group")
        super().begin_training()

    def _is_writer(self) -> bool:
        return self.in_first_group

    def _run_once(self, key: str, action: Callable[[], None]) -> None:
        def run_together() -> None:
            broadcast(True)
            action()

        if self._is_leader:
            self._record.run_once(key, run_together)
            broadcast(False)
        else:
            while broadcast(None):
                action()

    def _execute(self, kind: str, path: str, arguments: Any) -> None:
        if kind == "save":
            _require_local(path)
            self._save(path, *arguments)
        elif self._is_leader:
            if kind == "link" and os.path.abspath(arguments) != os.path.abspath(path):
                _remove_directory(path)
            super()._execute(kind, path, arguments)

    def _save(self, path: str, weights_only: bool, storage_options: object, position: dict[str, Any]) -> None:
        trainer = self._trainer
        strategy = trainer.strategy
        FsdpModules([trainer.lightning_module]).reshard()
        with saving_optimizers(trainer.optimizers):
            checkpoint = {**internals.checkpoint_connector(trainer).dump_checkpoint(weights_only), **position}
        with replacing(path) if self._is_leader else nullcontext() as own:
            partial_path = broadcast(own)
            if internals.saves_sharded_checkpoints(strategy):
                strategy.save_checkpoint(checkpoint, partial_path, storage_options)
            elif self._is_leader:
                # The strategy would write this only in the first group.
                strategy.checkpoint_io.save_checkpoint(checkpoint, partial_path, storage_options=storage_options)
            if self._is_leader:
                # A directory cannot be replaced atomically. After a crash here, the save is still pending.
                _remove_directory(path)
                if os.path.isdir(partial_path):
                    Path(path).unlink(missing_ok=True)

    def _find(self, filesystem: Any, folder: str, depth: int) -> list[str]:
        return filesystem.find(folder, maxdepth=depth, withdirs=True)

    @property
    def _is_leader(self) -> bool:
        return self._trainer.global_rank == 0


def _require_local(path: str) -> None:
    if "://" in path:
        refuse(f"a URL for checkpoints ({path}) in a replica group", "its members write to a shared file system")


def _remove_directory(path: str) -> None:
    """Remove the distributed checkpoint at ``path``, if there is one."""
    if not os.path.isdir(path) or os.path.islink(path):
        return
    if others := [name for name in os.listdir(path) if not name.endswith((".distcp", ".metadata", "meta.pt"))]:
        raise IsADirectoryError(f"cannot replace {path} with a checkpoint, because it has {others[0]}; use a new path")
    shutil.rmtree(path)
