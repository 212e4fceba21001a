"""Applies the policies in a process that starts after its job has trained: one that restarts, joins or resumes."""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from io import FileIO
from itertools import chain
from stat import S_ISDIR, S_ISLNK, S_ISREG

from .. import origin
from ..inputs.journal import AFTER, LOOP, START, Journal
from ..inputs.places import Places, lineage
from ..plan import InputsPlan, LaunchPlan
from ..unobserved import call_unobserved
from . import handles, intercept, policies
from .copies import Copies
from .policies import Decision, Operation
from .view import View, copy_file, mode_of

Policy = Callable[[Operation, "Facts"], Decision]

# A shell command with one of these words may delete files. Its effect is measured.
_DELETING_COMMAND = re.compile(r"\b(rm|mv|find|unlink)\b")
_MAX_HELD_FILES = 256


class Facts:
    """The state of a real path, for a policy. The expensive facts are found on demand."""

    def __init__(self, guard: Guard, path: str) -> None:
        self._guard = guard
        self._journal = guard.journal
        self._path = path
        self.name = guard.places.name_of(guard.as_recorded(path)) or path
        self._mode = mode_of(path)
        self._status = os.lstat(path if self._mode else "/")
        self._phase = guard.journal.written.get(self.name)
        self.is_folder = S_ISDIR(self._mode)
        self.size = self._status.st_size if self._mode else 0
        # Whether this process has created the path, or a folder above it.
        self.is_own = not self._mode or guard.has_created(path)
        self.is_recent = self._status.st_ctime_ns >= guard.started_ns
        self.is_recorded = self._phase is not None
        self.is_result = self._phase == AFTER and not self.is_own
        self.is_set_up_folder = self.is_folder and self.name in guard.journal.set_up_until
        self.is_stale_output = self.name in guard.journal.stale_outputs
        self.has_peers = guard.has_peers
        self.is_in_set_up = guard.is_in_set_up
        self.num_copies = len(guard.journal.copied)

    @property
    def is_foreign(self) -> bool:
        """Whether the job has not written the file, nor moved a folder with it, since its fork or its ``break``."""
        foreign = self._journal.foreign
        return foreign is not None and (self.name in foreign or self._journal.inherited.isdisjoint(lineage(self.name)))

    @cached_property
    def is_from_training(self) -> bool:
        """Whether the file has changed during training, or the folder has such a file."""
        if self.is_own or not (self.is_folder or S_ISREG(self._mode) or S_ISLNK(self._mode)):
            return False
        if self.is_folder:
            return any(Facts(self._guard, f"{self._path}/{name}").is_from_training for name in os.listdir(self._path))
        if self._phase in (LOOP, AFTER):
            return self._phase == LOOP
        # A copy of a project keeps the first of these times, and a copied file has only the second.
        times = (self._status.st_mtime_ns, self._status.st_ctime_ns)
        set_up_until = self._journal.set_up_until.get(self.name, 0)
        return any(each > set_up_until and self._journal.was_training_at(each) for each in times)

    @property
    def is_from_set_up(self) -> bool:
        """Whether only set-up code has written the file."""
        return self._phase == START and not self.is_from_training

    @property
    def is_earlier(self) -> bool:
        """Whether this is a user's file that this submission has not created."""
        if self.is_own or not (S_ISREG(self._mode) or S_ISLNK(self._mode)):
            return False
        if not self._journal.created.keys().isdisjoint(lineage(self.name)):
            return False
        return self._guard.places.name_of(self._path) is not None or self.is_from_training


class Guard:
    """The policies that apply to a process, with the view and the copies that they need."""

    def __init__(self, journal: Journal, places: Places, plan: LaunchPlan, inputs: InputsPlan) -> None:
        self.journal = journal
        self.places = places
        self.started_ns = time.time_ns()
        self.has_peers = not plan.is_first
        self.is_in_set_up = False
        self._rerun = inputs.rerun
        self._adds_missing = inputs.rerun == "missing_outputs"
        self._is_unasked = inputs.rerun in ("after_loop", "missing_outputs")
        self._has_trained = False
        self._views_folder = plan.exits_folder
        self._view_folder = ""
        self._created: set[str] = set()
        # The files that a running command may delete. A link is represented by its target.
        self._held: dict[str, FileIO | str] = {}
        # The start of the last command, and the folders that it may create.
        self._command_started_ns = 0
        self._command_folders: list[str] = []
        self._refreshed_s = 0.0
        folders = {os.path.dirname(places.path_of(name)) for name in journal.written}
        self._recorded_folders = {os.path.realpath(folder): folder for folder in folders}
        started = time.strftime("%Y-%m-%d-%H%M%S", time.gmtime(inputs.submitted_s))
        # Two commands may start within one second, and must not share a folder.
        self.copies = Copies(journal, places.project, f"{plan.job}-{started}-{(plan.submission_id or '')[:6]}")
        intercept.command_listeners.append(self._after_command)
        if self._adds_missing:
            self._open_view("set-up")

    def begin_set_up(self, name: str) -> None:
        """Protects the files of training from code that an earlier process has run. The launch shares its view."""
        self.is_in_set_up = True
        self._open_view("set-up" if self._adds_missing else name)

    def end_set_up(self) -> list[str]:
        """Shows the files of training again. Returns notes for the user."""
        view = intercept.view
        if view is None or not self.is_in_set_up:
            return []
        self._put_back()
        self.is_in_set_up = False
        if self._adds_missing:
            view.restore(lambda path: Facts(self, path).is_from_training)
            return []
        notes = handles.continue_in_real_files(view, is_first=not self.has_peers, has_steps=not self._is_unasked)
        if not view.is_unchanged():
            notes.append("the code before the loop has run again, but the files that training has written are kept")
        # The program may have entered a folder that exists only in the view.
        with suppress(OSError):
            os.chdir(view.original_path(os.getcwd()))
        intercept.view = None
        FileIO(f"{self._view_folder}.ended", "w").close()
        shutil.rmtree(self._view_folder, ignore_errors=True)
        return notes

    def begin_training(self) -> None:
        """Accepts the command, and deletes the copies that only a refusal would have needed."""
        self._has_trained = True
        self.journal.refresh_all()
        for name in self.journal.copied:
            if not Facts(self, self.places.path_of(name)).is_foreign:
                self.copies.delete(name)

    def has_created(self, path: str) -> bool:
        """Returns whether this process has created a path, or a folder above it."""
        return not self._created.isdisjoint(lineage(path))

    def as_recorded(self, path: str) -> str:
        """Returns a path as the journal has it, which may be through a link to its folder."""
        folder, name = os.path.split(path)
        return os.path.join(self._recorded_folders.get(folder, folder), name)

    def before_change(self, operation: Operation, path: str) -> None:
        """Prepares for an operation on a real file. A diverted one arrives here only if it has bypassed the view."""
        if not self._policies() or path.startswith(f"{self._views_folder}/"):
            return
        if not mode_of(path):
            self._created.update((path, os.path.realpath(path)))
        elif self._has_trained and path in self._created and operation in (Operation.REMOVE, Operation.MOVE):
            # A loop may use a temporary file in each step.
            self._created -= {path, os.path.realpath(path)}
        elif operation is Operation.MOVE and S_ISDIR(mode_of(path)):
            for name in os.listdir(path):
                self.before_change(operation, f"{path}/{name}")
        elif not S_ISDIR(mode_of(path)):
            facts = Facts(self, path)
            try:
                if self._decide(operation, path) is not Decision.ALLOW:
                    self.copies.add(facts.name, is_unlinked=operation is Operation.REMOVE)
            except intercept.ProtectionError:
                # Plain Python would replace the set-up files of a resumed job too.
                if self._rerun or facts.is_foreign:
                    raise
            if self.is_in_set_up and operation in (Operation.APPEND, Operation.UPDATE) and facts.is_from_training:
                # Its times will no longer show that.
                self.journal.add({"kind": "written", "name": facts.name, "phase": LOOP})

    def before_command(self, command: str, started_ns: int) -> None:
        """Opens the latest files of training, so that they can be put back if a command such as ``rm`` deletes them."""
        named = [os.path.abspath(word) for word in re.findall(r"[^\s'\",;&\[\]()*]+", command)]
        self._command_started_ns = started_ns
        self._command_folders = named if "mkdir" in command else []
        if not (self.is_in_set_up and _DELETING_COMMAND.search(command)):
            return
        self.journal.refresh_all()
        names = chain(reversed(self.journal.written), self.journal.set_up_until)
        recorded = [self.places.path_of(name) for name in names]
        # Native code may have written further files beside them, or in the folders that the command names.
        folders = dict.fromkeys([*named, *recorded, *map(os.path.dirname, recorded + named)])
        listed = (f"{folder}/{name}" for folder in folders if os.path.isdir(folder) for name in os.listdir(folder))
        entries = (os.path.split(path) for path in chain(recorded, listed))
        unlinked = (os.path.join(os.path.realpath(folder), name) for folder, name in entries)
        for path in chain.from_iterable((path, os.path.realpath(path)) for path in unlinked):
            if len(self._held) == _MAX_HELD_FILES:
                break
            if path not in self._held and (S_ISREG(mode := mode_of(path)) or S_ISLNK(mode)):
                decision = self._decide(Operation.REMOVE, path)
                if decision is Decision.DIVERT:
                    self._held[path] = FileIO(path) if S_ISREG(mode) else os.readlink(path)
                elif decision is Decision.COPY_FIRST and path.startswith(tuple(named)):
                    self.before_change(Operation.MOVE, path)

    def _after_command(self) -> None:
        """Shows the program what a command has created at the real paths that its view hides."""
        if (view := intercept.view) and self.is_in_set_up and self._command_started_ns:
            for folder in (each for path in self._command_folders for each in lineage(os.path.realpath(path))):
                if S_ISDIR(mode_of(folder)) and not mode_of(view.for_reading(folder)):
                    view.create_folder(folder, 0o777)
            # A copy that is open continues in its real file when the loop begins.
            is_open = set(map(view.original_path, handles.open_for_writing().values()))
            view.restore(lambda path: path not in is_open and self._was_written_by_command(path))
        self._put_back()

    def _was_written_by_command(self, path: str) -> bool:
        is_written = S_ISREG(mode_of(path)) and os.lstat(path).st_mtime_ns > self._command_started_ns
        # The other ranks may be writing to the files of training.
        return is_written and not (self.has_peers and Facts(self, path).is_from_training)

    def _put_back(self) -> None:
        view = intercept.view
        for path, file in list(self._held.items()):
            if view and not mode_of(path):
                # The program expects the folders that the command has deleted to be gone too.
                deleted = path
                while not mode_of(os.path.dirname(deleted)):
                    deleted = os.path.dirname(deleted)
                os.makedirs(os.path.dirname(path), exist_ok=True)
                if isinstance(file, str):
                    os.symlink(file, path)
                else:
                    copy_file(f"/proc/self/fd/{file.fileno()}", path, publish=os.replace, follows=True)
                view.hide(deleted)
        self._held = {}

    def _open_view(self, name: str) -> None:
        self._view_folder = f"{self._views_folder}/{name}"
        intercept.view = View(self._view_folder, partial(call_unobserved, self._decide), has_peers=self.has_peers)
        intercept.applies = _is_called_by_program
        intercept.replace_functions()

    def _policies(self) -> list[Policy]:
        # Another process of this launch may have begun the training.
        if self.is_in_set_up and os.access(f"{self._view_folder}.ended", os.F_OK):
            self.is_in_set_up = False
        policies_by_state: list[tuple[bool, Policy]] = [
            (self.is_in_set_up, policies.repeat_set_up),
            (self.is_in_set_up and self._is_unasked, policies.repeat_finished_set_up),
            (self._adds_missing, policies.add_missing_outputs),
            (self.is_in_set_up, policies.keep_results),
            (not (self._has_trained or self.journal.has_trained), policies.keep_copies),
            (self.journal.foreign is not None, policies.keep_foreign_files),
        ]
        return [policy for is_active, policy in policies_by_state if is_active]

    def _decide(self, operation: Operation, path: str) -> Decision:
        # With many machines, reading all their entries for each file would make `rmtree` slow.
        if time.monotonic() - self._refreshed_s > 1:
            self._refreshed_s = time.monotonic()
            self.journal.refresh_all()
        self.journal.refresh()
        facts = Facts(self, path)
        decisions = (policy(operation, facts) for policy in self._policies())
        decision = next((each for each in decisions if each is not Decision.ALLOW), Decision.ALLOW)
        if decision is Decision.SKIP:
            # A second attempt fails, as it did in the first start.
            self.journal.set_up_until.pop(facts.name)
        return decision


def _is_called_by_program() -> bool:
    """Returns False for the adapters, which know the job's files. An export is the program's own write."""
    frame = sys._getframe()
    while frame.f_back is not None:
        module = origin.module_of(frame)
        if not module.startswith(("_muster_startup", "fsspec")) and origin.of_module(module) != origin.PYTHON:
            return origin.of_module(module) != origin.MUSTER or module == "muster._state.export"
        frame = frame.f_back
    return True
