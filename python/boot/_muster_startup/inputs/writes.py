"""Records the files that a program writes. They are never inputs, and never replaced by a saved version."""

import fcntl
import os
from contextlib import suppress

from .journal import AFTER, START, Journal
from .places import Places

# The number of written files that are recorded in each submission, apart from those that the job has also read.
_MAX_FILES = 10_000
# The further number after the loop, so that the files of a long run do not crowd out its results.
_MAX_RESULTS = 2000


class Writes:
    """The writes of one process."""

    def __init__(self, journal: Journal, places: Places) -> None:
        self._journal = journal
        self._places = places
        self.phase = START
        # The files that were opened for reading and writing, with their modification times. Many are only read.
        self._updatable: dict[str, int] = {}
        # The sizes of the open files that the loop has not written yet.
        self._open_sizes: dict[str, int] = {}

    def add(self, path: str) -> None:
        """Records a file that is about to be written, replaced or deleted."""
        name = self._places.name_of(path)
        journal = self._journal
        if name is None or journal.written_now.get(name) in (self.phase, AFTER):
            return
        # A job generates modules before its loop. Replacing code that it is already running is an edit.
        if self.phase != START and journal.files.get(name, {}).get("is_code"):
            return
        limit = _MAX_FILES + _MAX_RESULTS if self.phase == AFTER else _MAX_FILES
        if len(journal.written_now) < limit or name in journal.files:
            journal.add({"kind": "written", "name": name, "phase": self.phase})
        elif self.phase == AFTER:
            journal.add_limit(f"outputs after the first {_MAX_RESULTS}")

    def watch_open_files(self) -> None:
        """Notes the files that the program has opened for writing before its loop, and keeps open, such as logs."""
        with suppress(OSError):
            paths = [path for path in _files_open_for_writing() if self._places.name_of(path) in self._journal.written]
            self._open_sizes = {path: os.path.getsize(path) for path in paths}

    def record_growth(self) -> None:
        """Records those of the open files that have grown since."""
        for path, size in list(self._open_sizes.items()):
            with suppress(OSError):
                if os.path.getsize(path) != size:
                    del self._open_sizes[path]
                    self.add(path)

    def add_updatable(self, path: str) -> None:
        """Notes a file that is opened with a mode such as ``r+``."""
        self._updatable.setdefault(os.path.abspath(path), os.stat(path).st_mtime_ns)

    def record_updates(self) -> None:
        """Records those of the updatable files that have changed."""
        for path, modified_ns in list(self._updatable.items()):
            if not os.path.exists(path) or os.stat(path).st_mtime_ns != modified_ns:
                self.add(path)

    def is_own(self, path: str) -> bool:
        """Returns whether the job has ever written a file."""
        self._journal.refresh()
        return self._places.name_of(path) in self._journal.written

    def name_of_earlier_file(self, path: str) -> "str | None":
        """Returns the name of a user's file that has contents from before this submission, or else None."""
        name = self._places.name_of(path)
        if name is None or not os.path.isfile(path) or not os.path.getsize(path):
            return None
        self._journal.refresh_all()
        return None if name in self._journal.written_now else name

    def record_outputs(self) -> None:
        """Records the files that the code after the loop has written, and has not deleted."""
        journal = self._journal
        # The machine's last entry counts, so it must include the files of every process that has exited before.
        with journal.locked():
            journal.refresh()
            names = {name for name, phase in journal.written_now.items() if phase == AFTER}
            names.update(journal.earlier_outputs)
            existing = sorted(name for name in names if os.path.lexists(self._places.path_of(name)))
            journal.add({"kind": "outputs", "names": existing})


def _files_open_for_writing() -> "list[str]":
    paths = []
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if fcntl.fcntl(int(name), fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY:
                paths.append(os.readlink(f"/proc/self/fd/{name}"))
    return [path for path in paths if os.path.isabs(path)]
