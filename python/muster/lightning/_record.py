"""A file in which the ranks of a job agree on choices that Lightning would broadcast, such as the logger's version.

These choices are made before the ranks are connected, and again by every restarted process, so they cannot be part of
the training state.
"""

import fcntl
import itertools
import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from muster._host.launcher import is_on_rank, submission_id

Value = TypeVar("Value")

# Only the last step's actions can be requested again, so older actions are dropped from the record.
_MAX_ACTIONS = 256

_trainer_numbers = itertools.count()


class JobRecord:
    """A run's shared choices and completed actions. They are stored only when the process runs under Muster."""

    def __init__(self, root: str) -> None:
        # A program may have several trainers, such as one for testing, each with its own choices.
        self._number = next(_trainer_numbers)
        self.job = os.environ.get("MUSTER_RANK_JOB", "job")
        self._folder = Path("." if "://" in root else root, ".muster").absolute()

    def get_or_choose(self, key: str, choose: Callable[[], Value]) -> Value:
        """Return the value stored for ``key``, calling ``choose`` if there is none yet. A resumed run keeps it."""
        if not is_on_rank():
            return choose()
        key = f"trainer {self._number}: {key}"
        with self._open() as record:
            if key not in record["choices"]:
                record["choices"][key] = choose()
            return record["choices"][key]

    def claim(self, key: str) -> bool:
        """Return True only for the first call with this key across all processes of the run."""
        token = os.urandom(8).hex()
        return self.get_or_choose(key, lambda: token) == token

    def run_once(self, key: str, action: Callable[[], object]) -> None:
        """Run an action once per job submission, across all processes. Concurrent callers wait for it to finish."""
        if not is_on_rank():
            action()
            return
        with self._open() as record:
            if key not in record["actions"]:
                action()
                kind = key.partition(" ")[0]
                expired = [done for done in record["actions"] if done.startswith(kind)][:-_MAX_ACTIONS]
                record["actions"] = [*(done for done in record["actions"] if done not in expired), key]

    @contextmanager
    def _open(self) -> Iterator[dict[str, Any]]:
        self._folder.mkdir(parents=True, exist_ok=True)
        path, submission = self._folder / f"{self.job}.json", submission_id()
        with open(self._folder / f"{self.job}.lock", "w") as lock:
            # A POSIX record lock is released when its process exits, even if the process has forked. It also works on
            # NFS.
            fcntl.lockf(lock, fcntl.LOCK_EX)
            text = path.read_text() if path.exists() else "{}"
            try:
                record = json.loads(text)
            except ValueError as error:
                raise RuntimeError(f"{path} is damaged ({error}); delete it to continue in a new log folder") from None
            if not record or record["submission"] != submission:
                is_resumed = os.environ.get("MUSTER_HAS_CHECKPOINT") == "1"
                choices = record.get("choices", {}) if is_resumed else {}
                record = {"submission": submission, "choices": choices, "actions": []}
            yield record
            if (changed := json.dumps(record)) != text:
                with open(partial := path.with_suffix(".partial"), "w") as file:
                    file.write(changed)
                    file.flush()
                    os.fsync(file.fileno())
                os.replace(partial, path)
