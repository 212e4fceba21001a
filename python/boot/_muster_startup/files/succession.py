"""Continues the files of training in a process whose set-up code chooses new paths, as with ``mkdtemp`` or a timestamp.

Two paths stand for each other if the same line of the user's code has created them, in different processes.
"""

from __future__ import annotations

import os
import sys
from collections import Counter

from .. import origin
from ..inputs.journal import LOOP, START, TEMPORARY, Journal
from ..inputs.places import Places, lineage
from . import handles
from .policies import Operation

# A line that creates more paths than this prepares data.
_MAX_PATHS_PER_LINE = 16


class Succession:
    """The paths that the set-up code of one process has chosen."""

    def __init__(self, journal: Journal, places: Places) -> None:
        self._journal = journal
        self._places = places
        self._counts: Counter[tuple[str, int, int]] = Counter()
        self._sites: dict[str, str] = {}
        # The files that may be hard links to those of another process.
        self._linked: set[str] = set()
        # The files that only set-up code has written, each with the lost file that the loop has written in its place.
        self.outdated: dict[str, str] = {}

    def add(self, operation: Operation, path: str) -> None:
        """Records the line of set-up code that is about to write a file, or to create a folder."""
        name = self._places.name_of(path)
        if name is None or name in self._sites or operation in (Operation.REMOVE, Operation.MOVE):
            return
        frame = sys._getframe(1)
        prefix = ""
        while frame.f_back and origin.of_file(frame.f_code.co_filename) != origin.USER:
            prefix = TEMPORARY if origin.module_of(frame) == "tempfile" else prefix
            frame = frame.f_back
        # One call may create the folders above its own too.
        depth = path.count("/") if operation is Operation.CREATE_FOLDER else 0
        line = (frame.f_code.co_filename, frame.f_lineno, depth)
        self._counts[line] += 1
        if self._counts[line] > _MAX_PATHS_PER_LINE:
            return
        import linecache

        # The text of a line survives the edits above it.
        if text := linecache.getline(*line[:2]).partition("#")[0].strip():
            self._sites[name] = prefix + self._journal.digest(ascii((text, depth, self._counts[line])).encode())[:16]
            if name not in self._journal.sites and not os.path.lexists(path):
                self._journal.add({"kind": "site", "name": name, "site": self._sites[name]})

    def take_over(self) -> list[str]:
        """Links the files that the loop has written at other processes' paths. Returns the links."""
        journal = self._journal
        journal.refresh_all()
        created = [name for name, site in self._sites.items() if journal.sites.get(name) == site]
        own = {self._sites[name]: name for name in created if os.path.lexists(self._places.path_of(name))}
        shared = {folder for name in self._sites for folder in lineage(name)}
        successors = {name: own[site] for name, site in journal.sites.items() if site in own and name not in shared}
        sources: dict[str, set[str]] = {}
        for source in [name for name, phase in journal.written.items() if phase == LOOP and successors]:
            for folder in successors.keys() & lineage(source):
                sources.setdefault(successors[folder] + source[len(folder) :], set()).add(source)
        is_open = set(map(self._places.name_of, handles.open_for_writing().values())) if sources else set()
        names = [name for name in sources if journal.written.get(name, START) == START and name not in is_open]
        return [name for name in names if self._link(name, sources[name])]

    def before_change(self, operation: Operation, path: str) -> None:
        """Keeps a change from reaching the earlier file through its link."""
        name = self._places.name_of(path) or ""
        self.outdated.pop(name, None)
        if name in self._linked and operation is not Operation.REMOVE and os.path.isfile(path):
            from .view import copy_file

            copy_file(path, path, publish=os.replace)
        self._linked.discard(name)

    def _link(self, name: str, sources: set[str]) -> bool:
        from .view import copy_file

        path = self._places.path_of(name)
        is_replaceable = name in self._journal.written or name in self._linked or not os.path.lexists(path)
        self._linked.add(name)
        try:
            # A fork's parent may have written its file after the step of the fork.
            if is_replaceable and sources.isdisjoint(self._journal.foreign or ()):
                newest = max(map(self._places.path_of, sources), key=lambda each: os.lstat(each).st_mtime_ns)
                os.makedirs(os.path.dirname(path), exist_ok=True)
                if os.path.lexists(path):
                    os.remove(path)
                try:
                    os.link(newest, path, follow_symlinks=False)
                except OSError:
                    copy_file(newest, path, publish=os.replace)
                return True
        except OSError:
            # The program has deleted a source, such as with its temporary folder.
            pass
        if name in self._journal.written:
            self.outdated[name] = max(sources)
        return False
