"""A barrier at which the other ranks wait for rank 0. Rank 0 waits for none, because ranks come and go at any time.

Programs have no connection to each other before and after their loop. Rank 0 therefore records its position in a file
in the user's state directory, and locks that file to show that it is alive.
"""

import os
import pickle
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from muster._host import startup
from muster._host.polling import backing_off
from muster._host.rank import COMBINE, COMPUTE, EVALUATE, EVALUATED, FINISH, LOAD_STATE, UPDATE
from muster._host.state_folder import state_folder
from muster._plan import launch_plan
from muster._warnings import warn

# The host's actions, in the order in which they occur between two updates.
_STAGES = (LOAD_STATE, EVALUATE, COMBINE, EVALUATED, COMPUTE, UPDATE, FINISH)
_BEFORE_LOOP = -1
_RECORD = struct.Struct("<qqq?q")

# How long to wait while rank 0 is not running the program's code. It may be waiting for this rank, or have failed.
_PATIENCE_S = 10
# The same, if rank 0 may still be starting, or saving the last checkpoint.
_LONG_PATIENCE_S = 60
_POLL_INTERVAL_S = 0.005
_EXIT_POLL_INTERVAL_S = 0.1
# Asking whether the job has trained opens a file of every machine.
_TRAINING_POLL_INTERVAL_S = 5
_RETENTION_S = 30 * 24 * 3600
_MAX_BROADCAST_BYTES = 1 << 20


class _Position(NamedTuple):
    """The point that a program has reached. The file of rank 0 holds these fields as a ``_RECORD``."""

    step: int
    # An index into `_STAGES`.
    stage: int
    # The number of barriers that the program has reached in this stage.
    num_calls: int = 0
    # Whether the program has finished this stage, and waits for its host.
    is_idle: bool = False
    # The number of the all-gather in which the program waits for the other ranks, or 0.
    gather: int = 0

    @property
    def step_and_stage(self) -> tuple[int, int]:
        return self.step, self.stage

    def has_passed(self, other: "_Position") -> bool:
        if self.step_and_stage == other.step_and_stage:
            return self.is_idle or self.num_calls >= other.num_calls
        return self.step_and_stage > other.step_and_stage


class Barrier:
    """One process's view of the barrier. It does nothing until :meth:`open` is called."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._is_first = True
        self._locked_file: int | None = None
        self._position = _Position(_BEFORE_LOOP, stage=0)
        self._step = 0
        # The records of rank 0 at which a wait has timed out.
        self._abandoned: set[_Position | None] = set()
        self._num_gathers = 0
        # Takes part in an all-gather of rank 0, which would otherwise wait for this rank while it waits here.
        self.join_gather: Callable[[], object] = lambda: None

    def open(self) -> bool:
        """Join the other processes of this launch. Returns False if Muster has not started this one."""
        if launch_plan().is_on_rank:
            launch = launch_plan().submission_id
            is_first = launch_plan().is_first
        else:
            # The launch that finds the number of shards runs the code before the loop too.
            launch = Path(launch_plan().relaunch_file or "").stem
            is_first = os.environ.get("RANK", "0") == "0"
        if self._path or not launch:
            return bool(launch)
        folder = state_folder() / ".barriers"
        self._path = folder / launch
        self._is_first = is_first
        with suppress(OSError):
            folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            folder.mkdir(exist_ok=True)
            if is_first:
                _delete_old_files(folder)
        self._publish()
        return True

    def on_request(self, step: int) -> None:
        """Record that the program waits for its host, after ``step`` completed steps."""
        if self._path:
            self._step = step
            self._position = self._position._replace(is_idle=True)
            self._publish()

    def on_action(self, action: int, is_first: bool) -> None:
        """Record that the program begins an action of its host."""
        if self._path:
            self._is_first = is_first
            self._position = _Position(self._step, _STAGES.index(action))
            self._publish()

    @contextmanager
    def gathering(self) -> Iterator[None]:
        """Record that the program is in an all-gather."""
        self._num_gathers += 1
        self._position = self._position._replace(gather=self._num_gathers)
        self._publish()
        try:
            yield
        finally:
            self._position = self._position._replace(gather=0)
            self._publish()

    def wait(self, name: str) -> None:
        """Return once rank 0 has reached the same call. ``name`` is the function that the program called."""
        if self._path is None:
            return
        self._position = self._position._replace(num_calls=self._position.num_calls + 1)
        action = _STAGES[self._position.stage]
        if self._is_first:
            self._publish()
            if self._locked_file is not None:
                # Other machines see the record only once it is flushed.
                os.fdatasync(self._locked_file)
        elif action != EVALUATE and not self._wait_for_first_rank():
            outcome = "leaves the rest of the script to the first rank" if action == FINISH else "continues without it"
            warn(
                f"{name} cannot wait for the first rank, which was interrupted or does not share {self._path.parent},"
                f" so this rank {outcome}; on several machines, set MUSTER_STATE to a folder on a shared file system",
                kind="unknowable",
            )
            if action == FINISH:
                # The rank that replaces rank 0 runs the code after the loop again.
                raise SystemExit(0)

    def broadcast(self, name: str, value: Any) -> Any:
        """Before training, return the value of the submission's first rank 0. Raises ``ConnectionError`` without it."""
        if self._path is None:
            return value
        path = self._path.with_name(f"{self._path.name}.{self._position.num_calls}")
        try:
            # A process that replaces rank 0 must get the value that the others have.
            if self._is_first and not path.exists():
                _write_value(path, value)
            self.wait(name)
            return pickle.loads(path.read_bytes())
        except FileNotFoundError:
            raise ConnectionError(f"this rank does not share {path.parent} with the first rank") from None

    @contextmanager
    def first_rank_first(self) -> Iterator[None]:
        """Before training, run a block only once rank 0 has completed it, if this process can see that rank."""
        if self._path is None or self._position.step != _BEFORE_LOOP:
            yield
        elif self._is_first:
            try:
                yield
            finally:
                self.wait("main_process_first")
        else:
            if self._sees_first_rank:
                self.wait("main_process_first")
            else:
                self._position = self._position._replace(num_calls=self._position.num_calls + 1)
            yield

    @cached_property
    def _sees_first_rank(self) -> bool:
        """Whether rank 0 shares this state directory. It may be on another machine, or a little behind."""
        deadline = time.monotonic() + _PATIENCE_S
        pauses = backing_off(_POLL_INTERVAL_S)
        while self._read()[0] is None:
            if time.monotonic() > deadline:
                return False
            time.sleep(next(pauses))
        return True

    def wait_for_exit(self) -> None:
        """After the loop, return once rank 0 has exited. A later command of a shell script may need its files."""
        deadline = time.monotonic() + _LONG_PATIENCE_S
        pauses = backing_off(_EXIT_POLL_INTERVAL_S)
        while self._path:
            first, is_alive = self._read()
            # Until it has left its loop, rank 0 may be waiting for this rank.
            if not (first and is_alive) or (_STAGES[first.stage] != FINISH and time.monotonic() > deadline):
                return
            time.sleep(next(pauses))

    def _wait_for_first_rank(self) -> bool:
        """Return False if the wait times out. A timeout is not repeated, or reported again, until rank 0 moves on."""
        own = self._position
        last_active = time.monotonic()
        is_before_loop = own.step == _BEFORE_LOOP
        is_after_loop = _STAGES[own.stage] == FINISH
        joined_gather = 0
        pauses = backing_off(_POLL_INTERVAL_S)
        next_training_poll = last_active
        while True:
            first, is_alive = self._read()
            if first and first.has_passed(own):
                return True
            if first is None and is_before_loop and time.monotonic() >= next_training_poll:
                # This rank cannot see rank 0, which must have passed the barrier before the job could train.
                if startup.has_job_trained():
                    return True
                next_training_poll = time.monotonic() + _TRAINING_POLL_INTERVAL_S
            if first and is_alive and first.gather > joined_gather and first.step_and_stage == own.step_and_stage:
                joined_gather = first.gather
                self.join_gather()
                # Rank 0 waits for this rank in each all-gather, and another may follow at once.
                pauses = backing_off(_POLL_INTERVAL_S)
            if first and is_alive and not first.is_idle and (is_before_loop or first.step != _BEFORE_LOOP):
                last_active = time.monotonic()
            elif first in self._abandoned and not is_after_loop:
                return True
            patience_s = _LONG_PATIENCE_S if is_before_loop or (is_after_loop and is_alive) else _PATIENCE_S
            if time.monotonic() - last_active > patience_s:
                self._abandoned.add(first)
                return False
            time.sleep(next(pauses))

    def _read(self) -> tuple[_Position | None, bool]:
        """Return the position of rank 0, if it has recorded one, and whether it is alive."""
        assert self._path is not None
        try:
            # Opening the file again bypasses the cache of a network file system.
            with open(self._path, "rb") as file:
                position = _Position(*_RECORD.unpack(file.read()))
                try:
                    os.lockf(file.fileno(), os.F_TEST, 0)
                except (BlockingIOError, PermissionError):
                    return position, True
                return position, False
        except (OSError, struct.error):
            return None, False

    def _publish(self) -> None:
        if not (self._path and self._is_first):
            self._release()
            return
        try:
            if self._locked_file is None:
                self._locked_file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
                os.lockf(self._locked_file, os.F_TLOCK, 0)
            os.pwrite(self._locked_file, _RECORD.pack(*self._position), 0)
        except OSError:
            # The previous rank 0 may still have the lock. Other errors matter only to ranks that wait, which warn.
            self._release()

    def _release(self) -> None:
        if self._locked_file is not None:
            os.close(self._locked_file)
            self._locked_file = None


def _delete_old_files(folder: Path) -> None:
    for path in folder.iterdir():
        if path.stat().st_mtime < time.time() - _RETENTION_S:
            path.unlink()


def _write_value(path: Path, value: object) -> None:
    data = pickle.dumps(value)
    if len(data) > _MAX_BROADCAST_BYTES:
        raise ConnectionError(f"the value has {len(data)} bytes, but at most {_MAX_BROADCAST_BYTES} can be sent")
    partial = path.with_name(f"{path.name}.{os.getpid()}")
    partial.write_bytes(data)
    partial.replace(path)


BARRIER = Barrier()
