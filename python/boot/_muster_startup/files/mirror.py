"""Shows a trainer's files in the folder that this process has named, if the trainer writes to that of another."""

from __future__ import annotations

import os
from contextlib import suppress

from ..inputs.journal import Journal
from ..inputs.places import Places, lineage
from ..inputs.writes import Writes
from .policies import Operation
from .succession import Succession


class Mirror:
    """The folders of one process that an adapter has replaced with those of the job."""

    def __init__(self, journal: Journal, places: Places, succession: Succession, writes: Writes) -> None:
        self._journal = journal
        self._places = places
        self._succession = succession
        self._writes = writes
        # Each of this process's folders, with the one to which the trainer writes.
        self._shared: dict[str, str] = {}
        # What this process has deleted or moved in the shared folders since it last caught up, and ever in its own.
        self._removed: set[str] = set()
        self._unwanted: set[str] = set()
        self.is_behind = False

    def add(self, own_path: str, shared_path: str) -> None:
        """Pairs two folders, unless one contains the other."""
        own, shared = (self._places.name_of(os.path.abspath(path)) for path in (own_path, shared_path))
        if own and shared and own not in (".", *lineage(shared)) and shared not in (".", *lineage(own)):
            self._shared[own] = shared
            self.is_behind = True

    def before_change(self, operation: Operation, path: str) -> None:
        """Notes an operation of the program."""
        name = self._places.name_of(path) if self._shared else None
        if name is None:
            return
        is_removal = operation in (Operation.REMOVE, Operation.MOVE)
        if not set(self._shared.values()).isdisjoint(lineage(name)):
            self.is_behind = True
            if is_removal:
                self._removed.add(name)
        elif is_removal and any(own in lineage(name) or name in lineage(own) for own in list(self._shared)):
            self._unwanted.add(name)

    def may_change(self, path: str) -> bool:
        """Returns whether ``catch_up`` may ever change a file or a listing."""
        name = self._places.name_of(path) if self._shared else None
        if name is None or self._shared.keys().isdisjoint(lineage(name)):
            return False
        return name in self._succession.linked or not os.path.isfile(path)

    def catch_up(self) -> None:
        """Copies the files that have changed, and deletes the copies of those that the trainer has deleted."""
        removed, self._removed, self.is_behind = self._removed, set(), False
        for own, shared in list(self._shared.items()):
            # A program that deletes the whole folder cleans up after earlier runs.
            if not os.path.isdir(self._places.path_of(shared)):
                continue
            for name in [name for name in list(self._succession.linked) if own in lineage(name)]:
                source = shared + name[len(own) :]
                if not removed.isdisjoint(lineage(source)):
                    self._remove(name, source)
            # Native code writes files too, which only a search finds.
            for source in self._succession.files_in(shared):
                self._update(own + source[len(shared) :], source)

    def _update(self, name: str, source: str) -> None:
        """Copies a file, unless the copy is current, or the program has changed it."""
        path, source_path = self._places.path_of(name), self._places.path_of(source)
        is_copy = name in self._succession.linked or not (name in self._journal.written or os.path.lexists(path))
        if is_copy and self._unwanted.isdisjoint(lineage(name)):
            self._succession.linked.add(name)
            with suppress(OSError):
                if not os.path.lexists(path) or _is_newer(os.lstat(source_path), than=os.lstat(path)):
                    # Otherwise, a copy that the program reads would be an input, which the next copy changes.
                    self._writes.add(Operation.REPLACE, path)
                    self._succession.copy(source_path, path)

    def _remove(self, name: str, source: str) -> None:
        """Deletes a copy if its source is gone, and likewise the empty folders above it."""
        path, source_path = self._places.path_of(name), self._places.path_of(source)
        if not os.path.lexists(source_path):
            with suppress(OSError):
                os.remove(path)
                while not os.path.isdir(source_path := os.path.dirname(source_path)):
                    os.rmdir(path := os.path.dirname(path))


def _is_newer(source: os.stat_result, *, than: os.stat_result) -> bool:
    # A copy has the time of its source, unless native code has since replaced it.
    is_same = (source.st_mtime_ns, source.st_size) == (than.st_mtime_ns, than.st_size)
    return not is_same and source.st_ctime_ns >= than.st_mtime_ns
