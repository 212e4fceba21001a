"""Continues the files of training in a process whose set-up code chooses new paths, as with ``mkdtemp`` or a timestamp.

Two paths stand for each other if the same lines of the user's code have created them, in different processes.
"""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from contextlib import suppress

from .. import origin
from ..inputs.journal import LOOP, START, TEMPORARY, Journal
from ..inputs.places import Places, lineage
from . import handles
from .policies import Operation

# A line that creates more paths than this prepares data.
_MAX_PATHS_PER_LINE = 16
# Further files become hard links, so that a restart takes seconds however many checkpoints there are.
_MAX_COPIED_BYTES = 1 << 30


class Succession:
    """The paths that the set-up code of one process has chosen."""

    def __init__(self, journal: Journal, places: Places) -> None:
        self._journal = journal
        self._places = places
        self._counts: Counter[object] = Counter()
        self._sites: dict[str, str] = {}
        # The files that come from another process, and may be hard links.
        self.linked: set[str] = set()
        self._copied_bytes = 0
        # The files that only set-up code has written, each with the lost file that the loop has written in its place.
        self.outdated: dict[str, str] = {}

    def add(self, operation: Operation, path: str) -> None:
        """Records the line of set-up code that is about to write a file, or to create a folder."""
        name = self._places.name_of(path)
        if name is None or name in self._sites or operation in (Operation.REMOVE, Operation.MOVE):
            return
        # These imports would slow down the start of every Python process.
        import linecache
        import traceback

        lines = []
        prefix = ""
        for frame, number in traceback.walk_stack(sys._getframe()):
            if origin.of_file(frame.f_code.co_filename) == origin.USER:
                lines.append((frame.f_code.co_filename, number))
            elif origin.module_of(frame) == "tempfile":
                prefix = TEMPORARY
        # One call may create the folders above its own too.
        depth = path.count("/") if operation is Operation.CREATE_FOLDER else 0
        self._counts[depth, tuple(lines)] += 1
        if (count := self._counts[depth, tuple(lines)]) > _MAX_PATHS_PER_LINE:
            return
        # The text of a line survives the edits above it.
        texts = [text for line in lines if (text := linecache.getline(*line).partition("#")[0].strip())]
        if texts:
            site = self._sites[name] = prefix + self._journal.digest(ascii((texts, depth, count)).encode())[:16]
            if name not in self._journal.sites and not os.path.lexists(path):
                self._journal.add({"kind": "site", "name": name, "site": site, "time_ns": time.time_ns()})

    def take_over(self, *, is_first: bool) -> list[str]:
        """Gets the files that the loop has written at other processes' paths. Returns their new names."""
        journal = self._journal
        journal.refresh_all()
        created = [name for name, site in self._sites.items() if journal.sites.get(name) == site]
        own = {self._sites[name]: name for name in created if os.path.lexists(self._places.path_of(name))}
        shared = {folder for name in self._sites for folder in lineage(name)}
        successors = {name: own[site] for name, site in journal.sites.items() if site in own and name not in shared}
        sources: dict[str, dict[str, int]] = {}
        for source in [name for name, phase in journal.written.items() if phase == LOOP and successors]:
            for folder in successors.keys() & lineage(source):
                # Each process may append to a file of its own, and a merge of those would count copied rows twice.
                if LOOP in journal.replaced.get(source, ()) or (is_first and folder != source):
                    # The files of a renamed folder were written under other names.
                    for file in self.files_in(source) or [source]:
                        name = successors[folder] + file[len(folder) :]
                        sources.setdefault(name, {})[file] = journal.created_ns[folder]
        is_open = set(map(self._places.name_of, handles.open_for_writing().values())) if sources else set()
        names = [name for name in sources if journal.written.get(name, START) == START and name not in is_open]
        return [name for name in names if self._fetch(name, sources[name])]

    def before_change(self, operation: Operation, path: str) -> None:
        """Keeps a change from reaching the earlier file through its link."""
        name = self._places.name_of(path) or ""
        self.outdated.pop(name, None)
        is_linked = name in self.linked and os.path.isfile(path) and os.lstat(path).st_nlink > 1
        if is_linked and operation is not Operation.REMOVE:
            from .view import copy_file

            copy_file(path, path, publish=os.replace)
        self.linked.discard(name)

    def copy(self, source: str, path: str) -> None:
        """Replaces a file atomically with a copy of another, or with a link to it."""
        from .view import copy_file

        status = os.lstat(source)
        self._copied_bytes += status.st_size
        os.makedirs(os.path.dirname(path), exist_ok=True)
        if self._copied_bytes > _MAX_COPIED_BYTES and status.st_dev == os.stat(os.path.dirname(path)).st_dev:
            os.link(source, f"{path}.muster", follow_symlinks=False)
            os.replace(f"{path}.muster", path)
        else:
            copy_file(source, path, publish=os.replace)

    def files_in(self, folder: str) -> list[str]:
        """Returns the names of the files and links below a folder. A file or a link has none."""
        root = self._places.path_of(folder)
        paths = []
        for parent, folders, files in () if os.path.islink(root) else os.walk(root):
            paths += [f"{parent}/{file}" for file in files]
            paths += filter(os.path.islink, (f"{parent}/{name}" for name in folders))
        return list(filter(None, map(self._places.name_of, paths)))

    def _fetch(self, name: str, created_ns: dict[str, int]) -> bool:
        """Gets the newest of some sources. ``created_ns`` has the time at which each one's process has chosen it."""
        path = self._places.path_of(name)
        latest = max(created_ns, key=created_ns.__getitem__)
        # A fork's parent may have written its file after the step of the fork.
        usable = map(self._places.path_of, created_ns.keys() - (self._journal.foreign or set()))
        statuses = {source: os.lstat(source) for source in usable if os.path.lexists(source)}
        is_replaceable = name in self._journal.written or name in self.linked or not os.path.lexists(path)
        self.linked.add(name)
        # If the latest is gone, the program has deleted it, such as with its temporary folder.
        if is_replaceable and self._places.path_of(latest) in statuses:
            newest = max(statuses, key=lambda source: statuses[source].st_mtime_ns)
            with suppress(OSError):
                self.copy(newest, path)
                return True
        if name in self._journal.written:
            self.outdated[name] = latest
        return False
