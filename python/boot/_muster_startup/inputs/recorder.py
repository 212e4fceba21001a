"""``Recorder``: follows one process through its phases, and decides what its file operations mean in each."""

import atexit
import os
import sys
import time

from .. import environment, exits, origin
from ..files import intercept
from ..files.mirror import Mirror
from ..files.policies import Operation
from ..files.succession import Succession
from ..plan import InputsPlan, LaunchPlan
from ..unobserved import call_unobserved
from ..warnings import warn
from . import modules
from .journal import AFTER, LOOP, START, Journal
from .places import Places
from .reads import Reads
from .writes import Writes

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

    from ..files.guard import Guard

# Tells the processes that the training process spawns, such as loader workers, in which phase it is.
_PHASE_VARIABLE = "MUSTER_PROGRAM_PHASE"

# The libraries that read the variables which the user's code or configuration names. Dynamo does so for compiled code.
_AGENTS = (
    *("click.core", "configargparse", "decouple", "environs", "jsonargparse", "omegaconf.resolvers", "typer.core"),
    "torch._dynamo.variables",
)

# CLOCK_REALTIME_COARSE, from which Linux takes the times of files. It lags behind the ordinary clock.
_CLOCK_OF_FILES = 5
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
        self.reads = Reads(self._journal, self.places, inputs.submitted_s)
        self.writes = Writes(self._journal, self.places)
        self._succession = Succession(self._journal, self.places)
        self._mirror = Mirror(self._journal, self.places, self._succession, self.writes)
        # A torchrun script manages its own state, so only its writes matter.
        self._records_reads = plan.kind != "script"
        self._phase = START
        self._started_ns = time.time_ns()
        self._command_started_ns = 0
        self._has_begun_step = False
        self._has_trained = False
        self.has_entered_loop = False
        self.is_first = plan.is_first
        # Whether an earlier process may have written files of training that this one needs.
        self._is_successor = False
        # The `muster` package sets this. It gets the name of a file that is read, and that of its lost version.
        self.on_outdated_read: Callable[[str, str], None] = lambda *_: None
        self.guard: Guard | None = None
        # The `muster` package sets this if it refuses to continue the job. Its changes to files are then undone.
        self.is_refused = False
        # The files of which this process has read another version than the job's, which could not be kept.
        self.edited_inputs: list[str] = []
        self._journal.refresh_all()
        intercept.observe(self)
        intercept.command_listeners.append(lambda: self.adopt_changes(since_ns=self._command_started_ns))
        if self._records_reads:
            environment.listen(self._on_variable)
        # The children then need not read the same entries, as the workers of each epoch would.
        os.register_at_fork(before=self._journal.refresh)

    def begin_program(self, plan: LaunchPlan) -> None:
        """Prepares a process that is about to run its script. It may be a fork of the one that made this object."""
        self._plan = plan
        self.is_first = plan.is_first
        self._started_ns = time.time_ns()
        call_unobserved(self._journal.refresh_all)
        folder, _, phase = os.environ.get(_PHASE_VARIABLE, "").rpartition(":")
        if folder == self._inputs.folder:
            self._enter(phase)
        elif self._journal.has_left_loop and exits.may_follow_training(plan):
            # A wrapper runs another program after the training, such as an evaluation.
            self._enter(AFTER)
        is_late = plan.has_checkpoint or self._journal.has_trained
        self._is_successor = is_late
        is_guarded = is_late and (self._phase == START or not self._journal.has_trained)
        if self._records_reads and plan.exits_folder and (is_guarded or self._journal.foreign is not None):
            from ..files.guard import Guard

            self.guard = Guard(self._journal, self.places, plan, self._inputs)
            if self._phase == START and is_late:
                self.guard.begin_set_up("set-up")
        if self._phase == START and self._journal.was_training_at(self._started_ns):
            self.writes.is_joining = not plan.is_first
            if plan.is_first and not exits.may_follow_training(plan):
                self._mark_period(is_training=False)
        atexit.register(call_unobserved, self._on_exit)

    @property
    def has_job_trained(self) -> bool:
        """Whether any process of this submission has completed a step."""
        call_unobserved(self._journal.refresh_all)
        return self._journal.has_trained

    @property
    def rerun(self) -> "str | None":
        """The reason why the program of a finished job runs, or None if it has no result to write."""
        is_idle = self._inputs.rerun == "missing_outputs" and not self._journal.stale_outputs
        return None if is_idle or self.has_job_trained else self._inputs.rerun

    def describe_results(self) -> str:
        """Names the files that the code after the loop has written before."""
        return _name_some([name for name, phase in self._journal.written.items() if phase == AFTER])

    def note_late_start(self) -> None:
        """Records that the script has been running without this object."""
        self._journal.add_limit("files and variables from before `import muster`, because PYTHONPATH was replaced")

    def enter_loop(self) -> None:
        """Called when the first training loop begins, and before each step."""
        if not self.has_entered_loop:
            self.has_entered_loop = True
            call_unobserved(self._end_start)
        elif not self._has_begun_step:
            self._has_begun_step = True
            self.end_repeated_code()
            self._take_over_files()
            if not self._journal.was_training_at(time.time_ns()):
                self._mark_period(is_training=True)
        if self._phase == AFTER:
            self.writes.resume_loop()
        if self._phase != LOOP:
            self._enter(LOOP)

    def follow_role(self, *, is_first: bool) -> None:
        """Called whenever the rank tells this process whether it is the first."""
        is_promoted = is_first and not self.is_first
        self.is_first = is_first
        if is_promoted and self._has_begun_step:
            self._is_successor = True
            self._take_over_files()
            self.writes.continue_logs()

    def replace_folder(self, own: str, shared: str) -> None:
        """Called when an adapter gives its trainer another process's folder."""
        call_unobserved(self._mirror.add, own, shared)

    def begin_repeated_code(self, phase: int) -> None:
        """Called before the code after a training phase that an earlier process has completed."""
        if self.guard and not self.guard.is_in_set_up:
            self.guard.begin_set_up(f"phase-{phase}")

    def end_repeated_code(self) -> None:
        """Discards what that code, or the set-up code, has done to the files of training."""
        for note in call_unobserved(self.guard.end_set_up) if self.guard else ():
            _report(f"note: {note}")

    def complete_step(self) -> None:
        """Called after each step."""
        call_unobserved(self.writes.end_step)
        if not self._has_trained:
            self._has_trained = True
            self._journal.add({"kind": "trained"})
            if self.guard:
                call_unobserved(self.guard.begin_training)

    def leave_loop(self, step: int) -> None:
        """Called when a training loop ends, in any way."""
        self.end_repeated_code()
        self._take_over_files()
        self._catch_up()
        call_unobserved(self._record_modules)
        call_unobserved(self.writes.end_loop)
        self._journal.add({"kind": "left_loop", "step": step, "time": time.time()})
        self._enter(AFTER)

    def record_loop(self, frames: "list[FrameType]") -> None:
        """Records the lines that lead to a training loop, outermost first. The code after them affects no step."""
        places = [(self.places.name_of(frame.f_code.co_filename), frame.f_lineno) for frame in frames]
        if self.is_first:
            self._journal.add({"kind": "loop", "lines": [place for place in places if place[0]]})

    def protect_results(self) -> "str | None":
        """Called after the last loop. If nothing was trained, returns a clause about the job's earlier results."""
        return None if self.has_job_trained else "any file that it replaces is kept in muster-replaced"

    def adopt_changes(self, since_ns: int) -> None:
        """Counts as the job's own the files with a saved version that one of its commands has changed."""
        snapshot = self._plan.snapshot
        names = [name for name, entry in self._journal.files.items() if "digest" in entry]
        names += [*snapshot.pinned_files, *snapshot.config_files] if snapshot else []
        for path in map(self.places.path_of, names) if self._phase == START and since_ns else ():
            if os.path.exists(path) and os.stat(path).st_ctime_ns > since_ns:
                self.writes.add(Operation.APPEND, path)

    def code_to_run(self, path: str, submitted_copy: "str | None") -> "str | None":
        """Records a Python file. Returns the copy to run in its place, if there is one."""
        if call_unobserved(self.writes.is_own, path):
            # A module may be reloaded, but a running script ignores what its loop writes over it.
            is_script = os.path.abspath(path) == os.path.abspath(sys.argv[0] if sys.argv else "")
            if not is_script or self._journal.written.get(self.places.name_of(path) or "", START) == START:
                return None
        if not self._records_reads:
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

    def on_read(self, path: str, source: "str | None" = None) -> None:
        """Handles a file that is opened for reading. The program gets ``source`` in its place, if that is given."""
        self._check_outdated(path)
        if self._records_reads and origin.of_file(path) != origin.MUSTER:
            self.reads.add_file(path, source=source)
        if self._mirror.may_change(path):
            self.reads.handled.discard(path)

    def on_change(self, operation: Operation, path: str, *, follows: bool = False, is_exclusive: bool = False) -> None:
        """Handles any other operation on a real file. ``follows`` says that it changes the target of a link."""
        if operation in (Operation.MOVE, Operation.UPDATE):
            self._check_outdated(path)
        self._succession.before_change(operation, path)
        self._mirror.before_change(operation, path)
        if self._phase == START and self._records_reads:
            self._succession.add(operation, path)
        if self.guard:
            self.guard.before_change(operation, os.path.realpath(path) if follows and os.path.islink(path) else path)
        if operation is Operation.CREATE_FOLDER:
            self.writes.add_folder(path)
        elif operation is Operation.UPDATE and os.path.isfile(path) and not self.writes.is_own(path):
            self.writes.add_updatable(path)
            if self._records_reads:
                self.reads.add_file(path, may_copy=False)
        elif operation in (Operation.MOVE, Operation.REMOVE) or not os.path.isdir(path):
            self.writes.add(operation, path, is_exclusive=is_exclusive)

    def on_list(self, path: str) -> None:
        """Handles a folder that is listed."""
        self._check_outdated(path)
        if self._records_reads and origin.of_file(f"{path}/") != origin.MUSTER:
            self.reads.add_folder(path)

    def on_command(self, command: str) -> None:
        """Handles a process that is about to start."""
        if (self.guard and self.guard.is_in_set_up) or (intercept.find_saved_version and self._phase == START):
            self._command_started_ns = _separate_file_times()
        self.writes.flush()
        if self.guard:
            self.guard.before_command(command, self._command_started_ns)

    def _take_over_files(self) -> None:
        if self._is_successor:
            self._is_successor = False
            linked = call_unobserved(self._succession.take_over, is_first=self.is_first)
            self.reads.handled.clear()
            if (names := sorted(name for name in linked if not os.path.isabs(name))) and self.is_first:
                _report(f"note: this process has chosen new paths, so the job's files continue as {_name_some(names)}")

    def _catch_up(self) -> None:
        # During set-up, the program sees other versions of the job's files.
        if self.is_first and self._phase != START:
            call_unobserved(self._mirror.catch_up)

    def _check_outdated(self, path: str) -> None:
        if self._mirror.is_behind and self._mirror.may_change(path):
            self._catch_up()
        outdated = self._succession.outdated
        if outdated and self.is_first and (name := self.places.name_of(path)) and name in outdated:
            self.on_outdated_read(name, outdated[name])
            del outdated[name]

    def _on_variable(self, name: str, frame: "FrameType") -> None:
        if name in self._journal.variables:
            return
        file = frame.f_globals.get("__file__") or frame.f_code.co_filename
        is_user = origin.of_file(file) == origin.USER and self.places.name_of(file) is not None
        if is_user or origin.module_of(frame).startswith(_AGENTS):
            self._add_variable(name)

    def _add_variable(self, name: str) -> None:
        if name not in self._journal.variables:
            self._journal.add({"kind": "variable", "name": name, "phase": self._phase})

    def _mark_period(self, *, is_training: bool) -> None:
        self._journal.add({"kind": "period", "time_ns": _separate_file_times(), "is_training": is_training})

    def _note_search_path(self, path: str) -> None:
        """Makes PYTHONPATH an input if it leads to the user's code outside the project."""
        name = self.places.name_of(path)
        if name is None or not os.path.isabs(name) or name not in self._journal.files:
            return
        entries = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        if name.startswith(tuple(os.path.join(os.path.abspath(entry), "") for entry in entries)):
            self._add_variable("PYTHONPATH")

    def _enter(self, phase: str) -> None:
        self._phase = phase
        self.reads.enter(phase)
        self.writes.phase = phase
        os.environ[_PHASE_VARIABLE] = f"{self._inputs.folder}:{phase}"

    def _end_start(self) -> None:
        self.end_repeated_code()
        self._record_modules()
        self._journal.refresh_all()
        self.writes.end_set_up()
        self.edited_inputs = self.reads.edited_names()
        names = self.reads.unrestored_names(runs_submitted_scripts=self._plan.snapshot is not None)
        names = [name for name in names if name not in self.edited_inputs]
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
                if origin.of_file(file) != origin.USER or self.places.name_of(file) in self._journal.files:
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
            self.writes.flush_updates()
            has_failed = self.is_refused or bool(exits.uncaught_exceptions())
            if self.guard:
                self._journal.refresh_all()
                is_unasked = self._inputs.rerun in ("after_loop", "missing_outputs")
                if not self._journal.has_trained and (self.is_refused or (has_failed and is_unasked)):
                    self.guard.copies.undo()
                elif self._phase == AFTER and (note := self.guard.copies.finish()):
                    _report(f"note: {note}")
            if self._phase != AFTER:
                return
            self._journal.refresh_all()
            self._catch_up()
            self._record_modules()
            if self.has_entered_loop:
                # These may have affected the training.
                self.reads.enter(LOOP)
                self._record_named_files()
            if not has_failed and (self.is_first or self.writes.has_written_results):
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


def _separate_file_times() -> int:
    """Returns a time that is after every earlier change of a file, and before every later one."""
    now_ns = time.time_ns()
    while time.clock_gettime_ns(_CLOCK_OF_FILES) <= now_ns:
        time.sleep(time.clock_getres(_CLOCK_OF_FILES) / 4)
    return now_ns
