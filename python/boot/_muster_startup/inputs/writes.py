"""Records the files that a program writes. They are never inputs, and never replaced by a saved version."""

import os
import time
from contextlib import suppress
from weakref import WeakSet

from ..files import handles
from ..files.policies import Operation
from .journal import AFTER, LOOP, START, TEMPORARY, Journal
from .places import Places, lineage

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from .journal import Entry

# The number of written files that are recorded in each submission, apart from those that the job has also read.
_MAX_FILES = 10_000
# The further number after the loop, so that the files of a long run do not crowd out its results.
_MAX_RESULTS = 2000
# The outputs that count by their contents. All others count by their size and time.
_MAX_DIGESTED_OUTPUTS = 128
_MAX_DIGESTED_BYTES = 1 << 20

# The end of a set-up that is still running, or has been killed.
_NEVER_NS = (1 << 63) - 1


class Writes:
    """The writes of one process."""

    def __init__(self, journal: Journal, places: Places) -> None:
        self._journal = journal
        self._places = places
        self.phase = START
        # Whether other ranks may be training while this process is in its set-up code.
        self.is_joining = False
        self.has_written_results = False
        # The entries of new files that may be temporary. They are forgotten if the file is deleted before a flush.
        self._pending: dict[str, Entry] = {}
        self._flushing_pid = 0
        self._set_up_names: set[str] = set()
        # The files that were opened for reading and writing, with their modification times. Many are only read.
        self._updatable: dict[str, int] = {}
        # The descriptors that were open when the loop began and have not been written since, with paths and sizes.
        self._open_files: dict[int, tuple[str, int]] = {}
        # The open files that are flushed after each step, and their descriptors with their paths.
        self._logs: WeakSet[Any] = WeakSet()
        self._log_paths: dict[int, str] = {}
        # The position of each plain text file among them when the loop began.
        self._positions: dict[int, int] = {}
        self._may_have_new_logs = False
        self._searched_s = 0.0

    def add(self, operation: Operation, path: str, *, is_exclusive: bool = False) -> None:
        """Records an operation that is about to change a file, or to move a folder."""
        name = self._places.name_of(path)
        journal = self._journal
        if name is None:
            return
        self.has_written_results |= self.phase == AFTER
        self._may_have_new_logs = True
        if name in self._pending and operation in (Operation.REMOVE, Operation.MOVE):
            # Another process may have recorded it as an input.
            journal.refresh()
            if name not in journal.files:
                del self._pending[name]
                return
        if self.is_joining and self.phase == START and name not in self._set_up_names:
            self._set_up_names.add(name)
            journal.add({"kind": "set_up", "name": name, "until_ns": _NEVER_NS})
        is_replaced = operation is Operation.REPLACE or is_exclusive
        is_news = is_replaced and self.phase not in journal.replaced.get(name, ())
        if journal.written_now.get(name) == self.phase and not is_news:
            return
        is_new = not os.path.lexists(path)
        entry = {"kind": "written", "name": name, "phase": self.phase, "is_replaced": is_replaced, "is_new": is_new}
        if is_new and (is_exclusive or (self.phase == LOOP and self._flushing_pid == os.getpid())):
            self._pending[name] = entry
        else:
            self._add(entry)

    def add_folder(self, path: str) -> None:
        """Records a folder that set-up code is about to create, so that a restart can create it again."""
        name = self._places.name_of(os.path.realpath(path))
        if self.phase != LOOP and name and len(self._journal.created) < _MAX_FILES and not os.path.lexists(path):
            self._journal.add({"kind": "set_up", "name": name, "until_ns": 0, "is_new": True, "phase": self.phase})

    def add_updatable(self, path: str) -> None:
        """Notes a file that is opened with a mode such as ``r+``."""
        self._updatable.setdefault(path, os.stat(path).st_mtime_ns)

    def is_own(self, path: str) -> bool:
        """Returns whether the job has ever written a file."""
        self._journal.refresh()
        name = self._places.name_of(path)
        return name in self._journal.written or name in self._pending

    def flush(self) -> None:
        """Records the pending files, and those that have changed through a handle."""
        for name in list(self._pending):
            if entry := self._pending.pop(name, None):
                self._add(entry)
        for descriptor, (path, size) in list(self._open_files.items()):
            with suppress(OSError):
                if os.path.getsize(path) != size:
                    del self._open_files[descriptor]
                    self.add(Operation.APPEND, path)

    def flush_updates(self) -> None:
        """Like ``flush``, and records those of the updatable files that have changed."""
        for path, modified_ns in list(self._updatable.items()):
            if not os.path.exists(path) or os.stat(path).st_mtime_ns != modified_ns:
                self.add(Operation.APPEND, path)
        self.flush()

    def end_set_up(self) -> None:
        """Notes the files that the program keeps open for its loop, such as logs."""
        self._flushing_pid = os.getpid()
        self.flush_updates()
        for name in self._set_up_names:
            self._journal.add({"kind": "set_up", "name": name, "until_ns": time.time_ns()})
        with suppress(OSError):
            self._find_logs()
            self._positions = {number: os.lseek(number, 0, os.SEEK_CUR) for number in handles.flush(self._logs)}
            self._open_files = {number: (path, os.path.getsize(path)) for number, path in self._log_paths.items()}

    def end_step(self) -> None:
        """Flushes the program's logs. A completed step is never repeated, so a kill would lose its buffered lines."""
        if self._may_have_new_logs and time.monotonic() - self._searched_s > 1:
            self._searched_s = time.monotonic()
            with suppress(OSError):
                self._find_logs()
        handles.flush(self._logs)
        self.flush()

    def continue_logs(self) -> None:
        """Moves to the end of the logs that this process has opened, but only the previous first rank has written."""
        for descriptor in handles.flush(self._logs) & self._positions.keys():
            if os.lseek(descriptor, 0, os.SEEK_CUR) == self._positions[descriptor]:
                os.lseek(descriptor, 0, os.SEEK_END)

    def end_loop(self) -> None:
        """Tells the logs of the loop from the open text files that only the code after it writes."""
        text_files = handles.flush(self._logs)
        self.flush()
        self.phase = AFTER
        for descriptor in text_files & self._open_files.keys():
            self.add(Operation.APPEND, self._open_files[descriptor][0])
        self._open_files = {}

    def resume_loop(self) -> None:
        """Counts the files that were written after a ``break`` as those of training, because another phase follows."""
        for name, phase in list(self._journal.written_now.items()):
            if phase == AFTER:
                self._journal.add({"kind": "written", "name": name, "phase": LOOP})

    def record_outputs(self) -> None:
        """Records the results that the job has not deleted, and the inputs that it has written back."""
        journal = self._journal
        # The machine's last entry counts, so it must include the files of every process that has exited before.
        with journal.locked():
            journal.refresh()
            names = [name for name, phase in journal.written.items() if phase != START or name in journal.files]
            is_foreign = (journal.foreign or set()) - journal.written_now.keys()
            names = [name for name in names if name not in is_foreign and os.path.lexists(self._places.path_of(name))]
            # A later exit handler, or the system, deletes these.
            temporary = {name for name, site in journal.sites.items() if site.startswith(TEMPORARY)}
            names = [name for name in names if temporary.isdisjoint(lineage(name))]
            # Other jobs may append to the same log, and an open file may still change.
            is_open = set(map(self._places.name_of, handles.open_for_writing().values()))
            complete = [name for name in reversed(names) if name in journal.replaced and name not in is_open]
            paths = {name: path for name in complete if os.path.isfile(path := self._places.path_of(name))}
            files = [self._describe(*item, number < _MAX_DIGESTED_OUTPUTS) for number, item in enumerate(paths.items())]
            journal.add({"kind": "outputs", "names": sorted(names), "files": files})

    def _find_logs(self) -> None:
        self._may_have_new_logs = False
        paths = {number: path for number, path in handles.open_for_writing().items() if self.is_own(path)}
        files = handles.find_buffered_files({number for number, _ in paths.items() - self._log_paths.items()})
        # A binary file that stays open in the loop may be a checkpoint, for whose thread a flush would wait.
        self._logs.update(file for file in files if self.phase == START or hasattr(file, "encoding"))
        self._log_paths = paths

    def _describe(self, name: str, path: str, may_digest: bool) -> "Entry":
        status = os.stat(path)
        entry: Entry = {"name": name, "phase": AFTER, "size": status.st_size, "modified_ns": status.st_mtime_ns}
        if may_digest and status.st_size <= _MAX_DIGESTED_BYTES:
            with open(path, "rb") as file:
                entry["digest"] = self._journal.digest(file.read())
        return entry

    def _add(self, entry: "Entry") -> None:
        journal = self._journal
        limit = _MAX_FILES + _MAX_RESULTS if self.phase == AFTER else _MAX_FILES
        if len(journal.written_now) < limit or entry["name"] in journal.files:
            journal.add(entry)
        elif self.phase == AFTER:
            journal.add_limit(f"outputs after the first {_MAX_RESULTS}")
