"""Makes a program read the saved version of a file that has been edited since its job was submitted or started.

Code keeps its real path, through which libraries find the user's other files.
"""

import io
import os
import sys
import time
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader

from . import exits, origin
from .plan import LaunchPlan
from .snapshot import Snapshot, read_file
from .unobserved import call_unobserved

# Importing `typing` would slow down the start of every Python process.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import CodeType
    from typing import Any

    from .inputs.recorder import Recorder


class SavedFiles:
    """The versions in the job's snapshot, and those with which its first process has started."""

    def __init__(self, plan: LaunchPlan) -> None:
        self._snapshot = Snapshot(plan.snapshot) if plan.snapshot else None
        # A preloaded interpreter gets it later.
        self.recorder: Recorder | None = None
        # The files of the snapshot that are served until the job writes them.
        self._pinned: set[str] = set()
        # Its other configuration files, with the time of their first read. A program sees the edits after that.
        self._configs: dict[str, int] = {}
        self._reports_edits = False
        self._reported: set[str] = set()

    def restart_if_script_is_edited(self) -> None:
        """The interpreter reads its script without any hook, so an edited one is started through ``main_module``."""
        try:
            if sys.argv[0] in ("", "-", "-c", "-m") or self._code_to_run(sys.argv[0]) is None:
                return
        except RuntimeError as error:
            # Python would report an exception in this module, and then run the script.
            print(f"RuntimeError: {error}", file=sys.stderr, flush=True)
            os._exit(1)
        from .main_module import RUN_SCRIPT_CODE

        words = read_file("/proc/self/cmdline").split(b"\0")[:-1]
        options = map(os.fsdecode, words[1 : -len(sys.argv)])
        os.execv(sys.executable, [sys.executable, *options, "-c", RUN_SCRIPT_CODE, *sys.argv])

    def redirect_imports(self) -> None:
        """Makes ``import`` and ``runpy`` load the saved version of each file."""
        get_code = SourceFileLoader.get_code
        open_code = io.open_code

        def get_saved_code(loader: SourceFileLoader, name: str) -> "CodeType | None":
            path = loader.get_filename(name)
            copy = self._code_to_run(path)
            if copy is None:
                code = get_code(loader, name)
                # The file may have been saved meanwhile.
                copy = self._code_to_run(path)
                if copy is None:
                    return code
            # The bytecode cache belongs to the edited file.
            return loader.source_to_code(read_file(_show_lines(path, copy)), path)

        def open_saved_code(path: str) -> "Any":
            copy = self._code_to_run(path)
            return open_code(_show_lines(path, copy) if copy else path)

        SourceFileLoader.get_code = get_saved_code  # type: ignore[method-assign, assignment]
        # `runpy` opens scripts with this function, for example in the processes that `multiprocessing` spawns.
        io.open_code = open_saved_code
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def redirect_open(self, plan: LaunchPlan) -> None:
        """Makes ``open`` read saved versions, if any file needs that."""
        if plan.snapshot:
            self._pinned = set(plan.snapshot.pinned_files)
            self._configs = dict.fromkeys(plan.snapshot.config_files, 0)
        self._reports_edits = plan.is_first
        recorder = self.recorder
        is_edited = recorder and (recorder.guard or call_unobserved(recorder.reads.has_edited_files))
        if self._pinned or self._configs or is_edited:
            from .files import intercept

            if recorder and plan.inputs and exits.is_outermost_python():
                call_unobserved(recorder.adopt_changes, since_ns=plan.inputs.wrapper_started_ns)
            intercept.find_saved_version = self._version_to_read
            intercept.replace_functions()

    def find_spec(self, name: str, path: "Sequence[str] | None" = None, target: object = None) -> "ModuleSpec | None":
        """Finds the saved modules that are no longer in their folder. The import system calls this."""
        last = name.rpartition(".")[2]
        if self._snapshot is None and not (self.recorder and self.recorder.has_module(last)):
            return None
        entries = list(sys.path if path is None else path)
        for position, entry in enumerate(entries):
            if not isinstance(entry, str) or self._is_installed(entry):
                continue
            for file in (os.path.join(entry, last, "__init__.py"), os.path.join(entry, last + ".py")):
                if call_unobserved(os.path.exists, file):
                    return None
                if self._code_to_run(file):
                    from importlib.util import spec_from_file_location

                    earlier = PathFinder.find_spec(name, entries[:position])
                    return None if earlier and earlier.origin else spec_from_file_location(name, os.path.abspath(file))
        return None

    def _is_installed(self, path: str) -> bool:
        return origin.of_file(f"{path}/") != origin.USER and not (self._snapshot and self._snapshot.name_of(path))

    def _code_to_run(self, path: str) -> "str | None":
        if self._is_installed(path):
            return None
        copy: str | None = call_unobserved(self._snapshot.replacement, path) if self._snapshot else None
        return self.recorder.code_to_run(path, copy) if self.recorder else copy

    def _version_to_read(self, path: str) -> "str | None":
        recorder = self.recorder
        if "/site-packages/" in path:
            return None
        copy = None
        name = (self._snapshot and self._snapshot.name_of(path)) or ""
        if name in self._configs:
            self._configs[name] = self._configs[name] or time.time_ns()
            if os.path.exists(path) and os.stat(path).st_ctime_ns > self._configs[name]:
                del self._configs[name]
        if self._snapshot and (name in self._pinned or name in self._configs):
            if recorder is None or not recorder.writes.is_own(path):
                copy = self._snapshot.replacement(path)
        # In its loop, a process that was never restarted would see the edit too.
        elif recorder and not recorder.has_entered_loop:
            copy = recorder.reads.saved_version(path)
        if copy and recorder:
            recorder.on_read(path, source=copy)
            self._report(path)
        return copy

    def _report(self, path: str) -> None:
        if self._reports_edits and path not in self._reported and not path.endswith(".py"):
            self._reported.add(path)
            print(f"note: {path} has changed, but the job reads its earlier version", file=sys.stderr, flush=True)


def _show_lines(path: str, copy: str) -> str:
    """Makes tracebacks and ``inspect``, and so ``triton.jit``, show the lines of a copy. Returns the copy."""
    import linecache
    from importlib.util import decode_source

    lines = io.StringIO(decode_source(read_file(copy))).readlines()
    # An entry without a time is never checked against the file.
    linecache.cache[path] = (0, None, lines, path)
    return copy
