"""``Recorder``: follows one process through its phases, and decides what its file operations mean in each."""

import atexit
import os
import sys
import time

from .. import exits
from ..plan import InputsPlan, LaunchPlan
from ..unobserved import call_unobserved
from ..warnings import warn
from . import hooks, modules, variables
from .journal import AFTER, LOOP, START, Journal
from .places import Places
from .reads import Reads
from .writes import Writes

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from .restart import EarlierFiles
    from .results import KeptCopies, UnchangedFiles

# Tells the processes that the training process spawns, such as loader workers, in which phase it is.
_PHASE_VARIABLE = "MUSTER_PROGRAM_PHASE"

_MAX_NAMED_FILES = 5


class Recorder:
    """The input record of one process. The ``muster`` package reports the progress of the loop to it."""

    def __init__(self, plan: LaunchPlan, inputs: InputsPlan) -> None:
        self._plan = plan
        self._inputs = inputs
        self._journal = Journal(inputs.folder)
        own_folders = [os.path.dirname(inputs.folder)]
        if plan.snapshot:
            own_folders.append(plan.snapshot.root)
        self.places = Places(inputs.project, own_folders)
        self.reads = Reads(self._journal, self.places)
        self.writes = Writes(self._journal, self.places)
        # A torchrun script manages its own state, so only its writes matter.
        self._records_reads = plan.kind != "script"
        self._phase = START
        self._started_ns = time.time_ns()
        self._has_trained = False
        self.has_entered_loop = False
        self._copies: KeptCopies | None = None
        self._unchanged: UnchangedFiles | None = None
        self._earlier_files: EarlierFiles | None = None
        self._journal.refresh_all()
        hooks.install(self)
        if self._records_reads:
            variables.observe(self._on_variable, lambda path: self.places.name_of(path) is not None)
        # The children then need not read the same entries, as the workers of each epoch would.
        os.register_at_fork(before=self._journal.refresh)

    def begin_program(self, plan: LaunchPlan) -> None:
        """Prepares a process that is about to run its script. It may be a fork of the one that made this object."""
        self._plan = plan
        self._started_ns = time.time_ns()
        call_unobserved(self._journal.refresh_all)
        folder, _, phase = os.environ.get(_PHASE_VARIABLE, "").rpartition(":")
        if folder == self._inputs.folder:
            self._enter(phase)
        elif self._journal.has_left_loop and exits.may_follow_training(plan):
            # A wrapper runs another program after the training, such as an evaluation.
            self._enter(AFTER)
        if self._inputs.rerun == "missing_outputs":
            from .results import UnchangedFiles

            self._unchanged = UnchangedFiles(self.writes)
        elif self._inputs.rerun and not self._journal.has_trained:
            self._keep_copies()
        elif self._phase == START and self._records_reads and (plan.has_checkpoint or self._journal.has_trained):
            from .restart import EarlierFiles

            self._earlier_files = EarlierFiles(self._journal, self.places)
        atexit.register(call_unobserved, self._on_exit)

    @property
    def has_job_trained(self) -> bool:
        """Whether any process of this submission has completed a step."""
        call_unobserved(self._journal.refresh_all)
        return self._journal.has_trained

    def note_late_start(self) -> None:
        """Records that the script has been running without this object."""
        self._journal.add_limit("files and variables from before `import muster`, because PYTHONPATH was replaced")

    def enter_loop(self) -> None:
        """Called when a training loop begins. Warns if this process has not started as the job did."""
        if not self.has_entered_loop:
            self.has_entered_loop = True
            call_unobserved(self._end_start)
        if self._phase != LOOP:
            self._enter(LOOP)

    def complete_step(self) -> None:
        """Called after each step."""
        self.writes.record_growth()
        if self._has_trained:
            return
        self._has_trained = True
        self._journal.add({"kind": "trained"})
        if self._copies:
            call_unobserved(self._copies.discard)
        if self._unchanged:
            self._unchanged.is_active = False
        self._copies = None
        self._unchanged = None

    def leave_loop(self, step: int) -> None:
        """Called when a training loop ends, in any way."""
        call_unobserved(self._record_modules)
        self._journal.add({"kind": "left_loop", "step": step, "time": time.time()})
        self._enter(AFTER)

    def protect_results(self) -> "str | None":
        """Called after the last loop. If nothing was trained, returns a clause about the job's earlier results."""
        call_unobserved(self._journal.refresh_all)
        if self._journal.has_trained:
            return None
        if self._unchanged:
            return "no existing file is replaced"
        if not self._copies:
            self._keep_copies()
        return "any file that it replaces is kept in muster-replaced"

    def code_to_run(self, path: str, submitted_copy: "str | None") -> "str | None":
        """Records a Python file. Returns the copy to run in its place, if there is one."""
        if not self._records_reads or _is_in_muster_package(path):
            return submitted_copy
        try:
            copy: str | None = call_unobserved(self.reads.add_code, path, submitted_copy)
        except OSError:
            # The import reports the error.
            return submitted_copy
        self._note_search_path(path)
        return copy

    def has_module(self, name: str) -> bool:
        """Returns whether the record may have a module whose name ends with this part."""
        return name in self._journal.module_names

    def destination(self, path: "Any") -> "Any":
        """Returns the path that native code writes in place of ``path``."""
        protection = self._unchanged or self._earlier_files
        return protection.destination(path) if protection else path

    def on_read(self, path: str, source: "str | None" = None) -> None:
        """Handles a file that is opened for reading. The program gets ``source`` in its place, if that is given."""
        if self._records_reads and not _is_in_muster_package(path):
            self.reads.add_file(path, source=source)

    def on_write(self, path: str, *, keeps_contents: bool) -> None:
        """Handles a file that is written, moved or deleted."""
        if self._copies and not keeps_contents:
            self._copies.before_change(path)
        if self._earlier_files and not keeps_contents:
            self._earlier_files.add_own(path)
        self.writes.add(path)

    def on_update(self, path: str) -> None:
        """Handles an existing file that is opened for both reading and writing."""
        if self.writes.is_own(path) or not self._records_reads:
            self.on_write(path, keeps_contents=False)
        else:
            self.writes.add_updatable(path)
            self.reads.add_file(path, may_copy=False)

    def on_list(self, path: str) -> None:
        """Handles a folder that is listed."""
        if self._records_reads and not _is_in_muster_package(path):
            self.reads.add_folder(path)

    def _on_variable(self, name: str) -> None:
        if name not in self._journal.variables:
            self._journal.add({"kind": "variable", "name": name, "phase": self._phase})

    def _note_search_path(self, path: str) -> None:
        """Makes PYTHONPATH an input if it leads to the user's code outside the project."""
        name = self.places.name_of(path)
        if name is None or not os.path.isabs(name) or name not in self._journal.files:
            return
        entries = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        if name.startswith(tuple(os.path.join(os.path.abspath(entry), "") for entry in entries)):
            self._on_variable("PYTHONPATH")

    def _enter(self, phase: str) -> None:
        self._phase = phase
        self.reads.enter(phase)
        self.writes.phase = phase
        os.environ[_PHASE_VARIABLE] = f"{self._inputs.folder}:{phase}"

    def _keep_copies(self) -> None:
        from .results import KeptCopies

        started = time.strftime("%Y-%m-%d-%H%M%S", time.gmtime(self._inputs.submitted_s))
        # Two commands may start within one second, and must not share a folder.
        suffix = f"-{self._plan.submission_id[:6]}" if self._plan.submission_id else ""
        self._copies = KeptCopies(self.writes, self.places.project, f"{self._plan.job}-{started}{suffix}")

    def _end_start(self) -> None:
        if self._earlier_files and (kept := self._earlier_files.finish()):
            _report(f"note: the program tried to delete {_name_some(kept)} again, but a restart keeps the job's files")
        self._record_modules()
        self._journal.refresh_all()
        self.writes.record_updates()
        self.writes.watch_open_files()
        names = self.reads.unrestored_names(runs_submitted_scripts=self._plan.snapshot is not None)
        if names:
            warn(
                f"{_name_some(names)} changed after the job started, and this process may train with the"
                " change; if that is not intended, stop the job and undo the change",
                kind="unknowable",
            )
        if rewritten := sorted(self.reads.rewritten):
            _report(f"note: this process reads {_name_some(rewritten)} as the job wrote it, not as it was at the start")

    def _record_modules(self) -> None:
        """Records the libraries, and the user's modules that were preloaded or are native code."""
        files = modules.module_files()
        try:
            modules.record_libraries(self._journal, files, self._phase)
            for file in files.values():
                if "/site-packages/" in file or self.places.name_of(file) in self._journal.files:
                    continue
                if file.endswith(".py"):
                    self.code_to_run(file, submitted_copy=None)
                else:
                    self.reads.add_file(file, may_copy=False)
        except OSError:
            self._journal.add_limit("modules that could not be read")

    def _record_named_files(self) -> None:
        """Records the files in the arguments that have not changed during the run. Native code may have read them."""
        for word in sys.argv[1:]:
            path = self.places.path_of(word.rpartition("=")[2])
            if os.path.isfile(path) and os.stat(path).st_ctime_ns < self._started_ns:
                self.reads.add_file(path, may_copy=False)

    def _on_exit(self) -> None:
        try:
            self.writes.record_updates()
            if self._copies and (note := self._copies.finish()):
                _report(f"note: {note}")
            if self._phase != AFTER:
                return
            self._journal.refresh_all()
            self._record_modules()
            if self.has_entered_loop:
                # These may have affected the training.
                self.reads.enter(LOOP)
                self._record_named_files()
            if not exits.uncaught_exceptions():
                self.writes.record_outputs()
        except (OSError, ValueError):
            # A file has vanished, or the program has closed its standard error.
            pass


def _report(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _name_some(names: "list[str]") -> str:
    listed = ", ".join(names[:_MAX_NAMED_FILES])
    num_others = len(names) - _MAX_NAMED_FILES
    return f"{listed} and {num_others} more" if num_others > 0 else listed


def _is_in_muster_package(path: str) -> bool:
    """Returns whether a path is in a checkout of Muster, whose files a traceback may read."""
    file = getattr(sys.modules.get("muster"), "__file__", None)
    return isinstance(file, str) and path.startswith(file[: -len("__init__.py")])
