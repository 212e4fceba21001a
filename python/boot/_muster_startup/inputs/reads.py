"""Records the files and folders that a program reads, and keeps the copies that a restarted process gets."""

import os
import stat
import time

from .journal import COMMAND_FILE, LOOP, START, Journal, extension_of
from .places import Places

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .journal import Entry

# The numbers of files that are recorded in each phase. Images must not crowd out the file with their labels.
MAX_FILES_PER_EXTENSION = 2000
MAX_FILES = 10_000
MAX_FOLDERS = 2000

# The files that count by their contents. All others count by their size and time.
_MAX_DIGESTED_FILES_PER_EXTENSION = 128
_MAX_DIGESTED_FILE_BYTES = 1 << 20
_MAX_DIGESTED_BYTES = 16 << 20
_MAX_CODE_BYTES = 16 << 20

_REFRESH_INTERVAL = 64

# Outside the project, only these files are copied. Another one may be a key.
_CONFIG_EXTENSIONS = (".cfg", ".gin", ".ini", ".json", ".jsonnet", ".toml", ".yaml", ".yml")


class Reads:
    """The reads of one process."""

    def __init__(self, journal: Journal, places: Places, submitted_s: "int | None") -> None:
        self._submitted_s = submitted_s or 0
        self._journal = journal
        self._places = places
        self.phase = START
        self._num_files = 0
        # The paths, as the program spells them, that need no further attention.
        self.handled: set[str] = set()
        self.full_extensions: set[str] = set()
        # The files with which the job has started, and which this process has read as the job has since written them.
        self.rewritten: set[str] = set()
        # The files that this process has read before its loop, and whether it got their recorded version.
        self._is_as_recorded: dict[str, bool] = {}

    def enter(self, phase: str) -> None:
        """Starts a phase, which has its own limits."""
        self.phase = phase
        self.full_extensions.clear()

    def forget_relative_paths(self) -> None:
        """Prepares for another working directory."""
        self.handled.clear()
        self._places.forget_folders()

    def add_file(self, path: str, *, source: "str | None" = None, may_copy: bool = True) -> None:
        """Records a file that is about to be opened. The program reads ``source`` in its place, if that is given."""
        name = self._places.name_of(path)
        if name is None:
            return
        journal = self._journal
        self._num_files += 1
        # In the loop, it costs less to record a file twice than to look for other processes' entries each time.
        if self.phase != LOOP or self._num_files % _REFRESH_INTERVAL == 1:
            journal.refresh()
        known = journal.files.get(name)
        if name in journal.written:
            self.handled.add(path)
            if known is not None and self._is_rewritten(known, path):
                self.rewritten.add(name)
            return
        if known is not None and known["phase"] == START and name not in self._is_as_recorded:
            self._is_as_recorded[name] = self._matches(known, source or path)
        if known is not None and "size" in known:
            self.handled.add(path)
            return
        extension = extension_of(name)
        if known is None and not self._has_room(extension):
            return
        try:
            status = os.stat(source or path)
        except OSError:
            # A program may look for a file that overrides its settings.
            if known is None and not os.path.isabs(name):
                self._add({"kind": "file", "name": name, "phase": self.phase})
            return
        self.handled.add(path)
        if not stat.S_ISREG(status.st_mode):
            return
        entry = self._describe(name, status)
        if self._may_digest(extension, status.st_size):
            is_copyable = extension in _CONFIG_EXTENSIONS or self._places.is_in_project(path)
            self._add_contents(entry, source or path, is_copied=may_copy and is_copyable and self.phase == START)
        self._add(entry)

    def add_code(self, path: str, submitted_copy: "str | None") -> "str | None":
        """Records a Python file that is about to run. Returns the copy to run in its place, if there is one."""
        name = self._places.name_of(path)
        if name is None:
            return submitted_copy
        journal = self._journal
        source = submitted_copy or path
        is_present = os.path.isfile(source)
        known = journal.files.get(name)
        if known is not None and "size" in known:
            is_as_recorded = self._matches(known, source)
            copy = None if is_as_recorded else self._copy_of(known)
            self._is_as_recorded[name] = is_as_recorded or copy is not None
            return copy or submitted_copy
        if is_present:
            entry = {**self._describe(name, os.stat(source)), "is_code": True}
            if entry["size"] <= _MAX_CODE_BYTES:
                self._add_contents(entry, source, is_copied=True)
            self._add(entry)
        return submitted_copy

    def add_folder(self, path: str) -> None:
        """Records a folder that is about to be listed."""
        name = self._places.name_of(os.path.join(path, ""))
        journal = self._journal
        if name is None or name in journal.folders:
            return
        if len(journal.folders) >= MAX_FOLDERS:
            journal.add_limit(f"folders after the first {MAX_FOLDERS}")
            return
        times = {"modified_ns": os.stat(path).st_mtime_ns, "listed_ns": time.time_ns()}
        journal.add({"kind": "folder", "name": name, "phase": self.phase, **times})

    def saved_version(self, path: str) -> "str | None":
        """Returns the copy of a file that has been edited since an earlier process started with it."""
        name = self._places.name_of(path)
        known = self._journal.files.get(name or "")
        if known is None or name in self._journal.written:
            return None
        copy = self._copy_of(known)
        return copy if copy and not self._matches(known, path) and self._is_edit(known, path) else None

    def edited_names(self) -> "list[str]":
        """Returns the small files with which the job has started, and of which this process has read an edit."""
        entries = [self._journal.files[name] for name, is_same in self._is_as_recorded.items() if not is_same]
        small = [entry for entry in entries if "digest" in entry and entry["name"] not in self._journal.written]
        return sorted(entry["name"] for entry in small if self._is_edit(entry, self._places.path_of(entry["name"])))

    def has_edited_files(self) -> bool:
        """Returns whether any file has a :meth:`saved_version`."""
        names = [name for name, entry in self._journal.files.items() if entry.get("has_copy")]
        return any(self.saved_version(self._places.path_of(name)) for name in names)

    def unrestored_names(self, *, runs_submitted_scripts: bool) -> "list[str]":
        """Returns the files with which the job has started, and of which this process may have another version."""
        journal = self._journal
        names = []
        for name, entry in list(journal.files.items()):
            if entry["phase"] != START or name in journal.written:
                continue
            is_from_command = entry["origin"] == COMMAND_FILE
            if is_from_command and runs_submitted_scripts:
                continue
            # Each machine may have its own copy of the data, with its own times.
            is_from_this_machine = is_from_command or entry["origin"] == journal.own_file
            if "digest" not in entry and not is_from_this_machine:
                continue
            is_as_recorded = self._is_as_recorded.get(name)
            # A module that this process imports later comes from its copy.
            if is_as_recorded is None and is_from_this_machine and not _is_saved_code(entry):
                is_as_recorded = self._matches(entry, self._places.path_of(name))
            if is_as_recorded is False:
                names.append(name)
        return sorted(names)

    def _is_edit(self, entry: "Entry", path: str) -> bool:
        """Returns False for another machine's own version of a file outside the project."""
        is_same_file = entry["origin"] == self._journal.own_file or self._places.is_in_project(path)
        return is_same_file or (os.path.exists(path) and os.path.getmtime(path) > self._submitted_s)

    def _is_rewritten(self, entry: "Entry", path: str) -> bool:
        """Returns whether this is a restart, and reads another version of a file than the job has started with."""
        is_restart = self.phase == START and self._journal.has_trained
        return is_restart and entry["phase"] == START and "size" in entry and not self._matches(entry, path)

    def _add(self, entry: "Entry") -> None:
        self._journal.add(entry)
        if self.phase == START:
            self._is_as_recorded.setdefault(entry["name"], True)

    def _describe(self, name: str, status: os.stat_result) -> "Entry":
        entry: Entry = {"kind": "file", "name": name, "phase": self.phase}
        entry.update(size=status.st_size, modified_ns=status.st_mtime_ns)
        return entry

    def _has_room(self, extension: str) -> bool:
        counts = self._journal.counts
        if counts.get((self.phase, "*"), 0) >= MAX_FILES:
            self._journal.add_limit(f"files after the first {MAX_FILES}")
        elif counts.get((self.phase, extension), 0) >= MAX_FILES_PER_EXTENSION:
            kind = f"{extension} files" if extension else "files without an extension"
            self._journal.add_limit(f"{kind} after the first {MAX_FILES_PER_EXTENSION}")
        else:
            return True
        if len(self.full_extensions) < MAX_FILES:
            self.full_extensions.add(extension)
        return False

    def _may_digest(self, extension: str, size: int) -> bool:
        journal = self._journal
        return (
            size <= _MAX_DIGESTED_FILE_BYTES
            and journal.counts.get((self.phase, extension), 0) < _MAX_DIGESTED_FILES_PER_EXTENSION
            and journal.digested_bytes[self.phase] + size <= _MAX_DIGESTED_BYTES
        )

    def _add_contents(self, entry: "Entry", source: str, *, is_copied: bool) -> None:
        with open(source, "rb") as file:
            contents = file.read()
        entry["size"] = len(contents)
        entry["digest"] = self._journal.digest(contents)
        if is_copied:
            entry["has_copy"] = _save_copy(self._journal.copy_path(entry["digest"]), contents)

    def _copy_of(self, entry: "Entry") -> "str | None":
        if not entry.get("has_copy"):
            return None
        copy = self._journal.copy_path(entry["digest"])
        # A power failure may have emptied the copy.
        return copy if self._matches(entry, copy) else None

    def _matches(self, entry: "Entry", path: str) -> bool:
        try:
            status = os.stat(path)
            if status.st_size != entry.get("size"):
                return False
            if "digest" not in entry:
                return bool(status.st_mtime_ns == entry["modified_ns"])
            with open(path, "rb") as file:
                return bool(self._journal.digest(file.read()) == entry["digest"])
        except OSError:
            return "size" not in entry


def _is_saved_code(entry: "Entry") -> bool:
    return bool(entry.get("is_code") and entry.get("has_copy"))


def _save_copy(path: str, contents: bytes) -> bool:
    """Stores a copy, unless it exists. Returns False if the disk is full."""
    try:
        if os.path.isfile(path) and os.path.getsize(path) == len(contents):
            return True
        partial = f"{path}.{os.urandom(8).hex()}"
        with open(partial, "wb") as file:
            file.write(contents)
        os.replace(partial, path)
    except OSError:
        return False
    return True
