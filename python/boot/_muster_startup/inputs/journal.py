"""The files of an input record, which all processes of a submission read and extend.

Each machine appends JSON lines to a file of its own, because appending is not atomic between the clients of a network
file system. ``cli/runs/src/input_record/entry.rs`` describes the entries.
"""

import fcntl
import hmac
import json
import os
from contextlib import contextmanager, suppress

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

    Entry = dict[str, Any]

# The phases of a program: before, in and after its training loop.
START = "start"
LOOP = "loop"
AFTER = "after"

# The start of the site of a path that `tempfile` has chosen.
TEMPORARY = "temporary-"

# The entries that the command has taken over from the job's previous record.
_INHERITED_FILE = "inherited.jsonl"
# The entries that the command has made for the shell scripts around the program.
COMMAND_FILE = "command.jsonl"

# If a program closes all descriptors, none of its own files gets a number this high.
_MIN_DESCRIPTOR = 768

_encode = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode


class Journal:
    """The entries of a record, as far as this process has read them."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.own_file = f"machine-{os.uname().nodename}.jsonl"
        self.files: dict[str, Entry] = {}
        # The last part of the name under which each recorded Python file would be imported.
        self.module_names: set[str] = set()
        self.folders: set[str] = set()
        self.variables: set[str] = set()
        self.library_modules: set[str] = set()
        self.limits: set[str] = set()
        # The files that the job has ever written. The phase is the loop if that has written them, or else the latest.
        self.written: dict[str, str] = {}
        # Those that an earlier submission has written, and that this one has written, with its last phase.
        self.inherited: set[str] = set()
        self.written_now: dict[str, str] = {}
        # The files that the job has written from their start, and has not only appended to, with the phases.
        self.replaced: dict[str, set[str]] = {}
        # The files and folders that this submission has created, and the files of which it has kept a copy.
        self.created: dict[str, None] = {}
        self.copied: dict[str, None] = {}
        # The folders that set-up code has created, and the files that it has written while other ranks trained.
        self.set_up_until: dict[str, int] = {}
        # For the paths that set-up code has created, a digest of the lines that have done so, and the time.
        self.sites: dict[str, str] = {}
        self.created_ns: dict[str, int] = {}
        # The outputs that a finished job is to write again.
        self.stale_outputs: set[str] = set()
        # The files from before a fork or a `break`, or None if the job has neither.
        self.foreign: set[str] | None = None
        # The times at which the job has begun or ceased to train, and whether it has begun.
        self._periods: list[tuple[int, bool]] = []
        self.has_trained = False
        self.has_left_loop = False
        # The number of recorded files by phase and extension. The extension "*" has the total.
        self.counts: dict[tuple[str, str], int] = {}
        self.digested_bytes = dict.fromkeys((START, LOOP, AFTER), 0)
        self._offsets: dict[str, int] = {}
        # The lines that this process has written since it last read its machine's file.
        self._unread_lines: list[bytes] = []
        self._is_broken = False
        with open(os.path.join(folder, "key"), "rb") as file:
            self._key = file.read()
        # The command may run under another account. The folder itself is private.
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT
        self._descriptor = _move_up(os.open(os.path.join(folder, self.own_file), flags, 0o644))

    def digest(self, contents: bytes) -> str:
        """Returns a digest from which nobody without the key can guess the contents."""
        return hmac.new(self._key, contents, "sha256").hexdigest()

    def copy_path(self, digest: str) -> str:
        """Returns the place for the copy of a file."""
        return os.path.join(self.folder, "copies", digest)

    def add(self, entry: "Entry") -> None:
        """Appends an entry. After a failure nothing more is written, so that the record never looks complete."""
        if not self._is_broken:
            line = (_encode(entry) + "\n").encode()
            try:
                self._is_broken = os.write(self._descriptor, line) < len(line)
                self._unread_lines.append(line)
            except OSError:
                self._is_broken = True
        self._apply(entry, self.own_file)

    def add_limit(self, subject: str) -> None:
        """Records that some inputs were left out. ``subject`` names them for the user."""
        if subject not in self.limits:
            self.add({"kind": "limit", "subject": subject})

    def was_training_at(self, time_ns: int) -> bool:
        """Returns whether the job was in or after its loop at some time."""
        return max((period for period in self._periods if period[0] <= time_ns), default=(0, False))[1]

    def refresh(self) -> None:
        """Reads what the other processes on this machine have added."""
        try:
            self._read(self.own_file, self._descriptor)
        except OSError:
            self._is_broken = True

    @contextmanager
    def locked(self) -> "Iterator[None]":
        """Holds an exclusive lock on this machine's file. Does nothing if the file system has no locks."""
        with suppress(OSError):
            fcntl.lockf(self._descriptor, fcntl.LOCK_EX)
        try:
            yield
        finally:
            with suppress(OSError):
                fcntl.lockf(self._descriptor, fcntl.LOCK_UN)

    def refresh_all(self) -> None:
        """Reads what all other processes have added."""
        self.refresh()
        try:
            for name in os.listdir(self.folder):
                if name.endswith(".jsonl") and name != self.own_file:
                    with open(os.path.join(self.folder, name), "rb") as file:
                        self._read(name, file.fileno())
        except OSError:
            # The job's folder has been deleted, which the command reports.
            pass

    def _read(self, name: str, descriptor: int) -> None:
        offset = self._offsets.get(name, 0)
        text = b""
        while block := os.pread(descriptor, 1 << 16, offset + len(text)):
            text += block
            if len(block) < 1 << 16:
                break
        # Another process may be in the middle of a line.
        length = text.rfind(b"\n") + 1
        self._offsets[name] = offset + length
        own_lines = set()
        if name == self.own_file:
            own_lines = set(self._unread_lines)
            self._unread_lines = []
        for line in text[:length].splitlines(keepends=True):
            if line in own_lines:
                continue
            try:
                self._apply(json.loads(line), name)
            except (KeyError, ValueError):
                # A full disk has cut this line.
                continue

    def _apply(self, entry: "Entry", origin: str) -> None:
        kind = entry["kind"]
        if entry.get("is_new") and origin != _INHERITED_FILE:
            self.created[entry["name"]] = None
        if kind == "written":
            self._apply_written(entry, origin)
        elif kind == "set_up" and entry.get("phase", START) == START:
            self.set_up_until[entry["name"]] = entry["until_ns"]
        elif kind == "site":
            self.sites[entry["name"]] = entry["site"]
            self.created_ns[entry["name"]] = entry["time_ns"]
        elif kind == "period":
            self._periods.append((entry["time_ns"], entry["is_training"]))
        elif kind == "stale_outputs":
            self.stale_outputs = set(entry["names"])
        elif kind == "foreign":
            self.foreign = set(entry["names"])
        elif origin == _INHERITED_FILE:
            return
        elif kind == "file":
            self._apply_file(entry, origin)
        elif kind == "copy":
            self.copied[entry["name"]] = None
        elif kind == "folder":
            self.folders.add(entry["name"])
        elif kind == "variable":
            self.variables.add(entry["name"])
        elif kind == "libraries":
            self.library_modules.update(entry["modules"])
        elif kind == "limit":
            self.limits.add(entry["subject"])
        elif kind == "trained":
            self.has_trained = True
        elif kind == "left_loop":
            self.has_left_loop = True

    def _apply_written(self, entry: "Entry", origin: str) -> None:
        name = entry["name"]
        phase = entry.get("phase", START)
        self.written[name] = max(phase, self.written.get(name, START), key=(START, AFTER, LOOP).index)
        if entry.get("is_replaced"):
            self.replaced.setdefault(name, set()).add(phase)
        if origin == _INHERITED_FILE:
            self.inherited.add(name)
        else:
            self.written_now[name] = phase

    def _apply_file(self, entry: "Entry", origin: str) -> None:
        name = entry["name"]
        known = self.files.get(name)
        if known is not None and "size" in known:
            return
        self.files[name] = {**entry, "origin": origin}
        if entry.get("is_code"):
            self.module_names.add(os.path.basename(name.removesuffix(".py").removesuffix("/__init__")))
        if known is not None:
            return
        phase = entry["phase"]
        for key in ((phase, extension_of(name)), (phase, "*")):
            self.counts[key] = self.counts.get(key, 0) + 1
        if "digest" in entry and not entry.get("is_code"):
            self.digested_bytes[phase] += entry["size"]


def extension_of(path: str) -> str:
    """Returns the extension of a file with its dot, or an empty string."""
    extension = path[path.rfind(".") :]
    return extension if extension.startswith(".") and "/" not in extension else ""


def _move_up(descriptor: int) -> int:
    try:
        moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _MIN_DESCRIPTOR)
    except OSError:
        return descriptor
    os.close(descriptor)
    return moved
