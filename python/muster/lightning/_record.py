"""A file in which the ranks of a job agree on choices that Lightning would broadcast, such as the logger's version.

These choices are made before the ranks are connected, and again by every restarted process, so they cannot be part of
the training state.
"""

import fcntl
import itertools
import json
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from muster._adapter.folders import adopt, launch_folder, mirror, output_path, portable
from muster._plan import launch_plan
from muster._types import JsonObject

Value = TypeVar("Value")

# Only the last step's actions can be requested again, so older actions are dropped from the record.
_MAX_ACTIONS = 256

# Jobs of the same name can run at the same time if they have different state directories.
_MAX_SUBMISSIONS = 32

_trainer_numbers = itertools.count()


class JobRecord:
    """A run's shared choices and completed actions. They are stored only when the process runs under Muster."""

    def __init__(self, root: str) -> None:
        # A program may have several trainers, such as one for testing, each with its own choices.
        self._number = next(_trainer_numbers)
        self.job = _job_name()
        self.root = self.shared_folder("root", root)
        self._folder = Path("." if "://" in self.root else self.root, ".muster").absolute()

    def shared_folder(self, key: str, own: str) -> str:
        """Return the folder that the first process of this submission has named, as it may contain a timestamp."""
        own = output_path(own)
        if not launch_plan().is_on_rank or os.path.abspath(own) == launch_folder():
            return own
        try:
            with _open_json(Path(launch_folder(), ".muster"), f"{self.job}.folders") as submissions:
                folders = submissions.setdefault(str(launch_plan().submission_id), {})
                shared = folders.setdefault(f"trainer {self._number}: {key}", portable(own))
                for expired in list(submissions)[:-_MAX_SUBMISSIONS]:
                    del submissions[expired]
        except OSError:
            # The program's folder may be read-only. If the folders then differ, the ranks fail to agree on their state.
            return own
        mirror(shared, own)
        return adopt(shared, own)

    def get_or_choose(self, key: str, choose: Callable[[], Value], is_kept: bool = True) -> Value:
        """Return the value for ``key``, calling ``choose`` if there is none. With ``is_kept``, resuming keeps it."""
        if not launch_plan().is_on_rank:
            return choose()
        key = f"trainer {self._number}: {key}"
        with self._open() as record:
            choices = record["choices"] if is_kept else record.setdefault("temporary", {})
            if key not in choices:
                choices[key] = choose()
            return choices[key]

    def claim(self, key: str) -> bool:
        """Return True only for the first call with this key across all processes of the run."""
        token = os.urandom(8).hex()
        return self.get_or_choose(key, lambda: token) == token

    def run_once(self, key: str, action: Callable[[], object]) -> None:
        """Run an action once per job submission, across all processes. Concurrent callers wait for it to finish."""
        if not launch_plan().is_on_rank:
            action()
            return
        with self._open() as record:
            if key not in record["actions"]:
                action()
                kind = key.partition(" ")[0]
                expired = [done for done in record["actions"] if done.startswith(kind)][:-_MAX_ACTIONS]
                record["actions"] = [*(done for done in record["actions"] if done not in expired), key]

    @contextmanager
    def _open(self) -> Iterator[JsonObject]:
        with _open_json(self._folder, self.job) as record:
            if not record or record["submission"] != launch_plan().submission_id:
                is_resumed = launch_plan().has_checkpoint
                choices = record.get("choices", {}) if is_resumed else {}
                record.update(submission=launch_plan().submission_id, choices=choices, temporary={}, actions=[])
            yield record


@contextmanager
def lock_folder_choices() -> Iterator[None]:
    """Exclude the job's other processes, so that one process names all folders, with the same timestamp."""
    with ExitStack() as stack:
        if launch_plan().is_on_rank:
            # The program's folder may be read-only.
            with suppress(OSError):
                stack.enter_context(_lock(Path(launch_folder(), ".muster"), f"{_job_name()}.choices"))
        yield


def _job_name() -> str:
    return launch_plan().job or "job"


@contextmanager
def _lock(folder: Path, name: str) -> Iterator[None]:
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / f"{name}.lock", "w") as lock:
        # A POSIX record lock is released when its process exits, even if the process has forked. It also works on NFS.
        fcntl.lockf(lock, fcntl.LOCK_EX)
        yield


@contextmanager
def _open_json(folder: Path, name: str) -> Iterator[JsonObject]:
    """Lock a file, yield its contents, and write them back atomically."""
    path = folder / f"{name}.json"
    with _lock(folder, name):
        text = path.read_text() if path.exists() else "{}"
        try:
            record = json.loads(text)
        except ValueError as error:
            raise RuntimeError(f"{path} is damaged ({error}); delete it to continue in a new log folder") from None
        yield record
        if (changed := json.dumps(record)) != text:
            with open(partial := path.with_suffix(".partial"), "w") as file:
                file.write(changed)
                file.flush()
                os.fsync(file.fileno())
            os.replace(partial, path)
