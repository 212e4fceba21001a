"""Makes ``wandb.init`` continue the job's run."""

import hashlib
import json
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any

from muster._host.state_folder import state_folder
from muster._internals import others
from muster._plan import launch_plan
from muster._trackers.job import JOB
from muster._warnings import warn

# The arguments, settings and variables with which the user chooses the run.
_CHOOSING_ARGUMENTS = ("id", "fork_from", "resume_from")
_CHOOSING_SETTINGS = ("run_id", "fork_from", "resume_from")
_CHOOSING_VARIABLES = ("WANDB_RUN_ID", "WANDB_SWEEP_ID", "WANDB_FORK_FROM", "WANDB_RESUME_FROM")

# The arguments that another process needs to find the run.
_LOCATING_ARGUMENTS = ("entity", "project", "dir", "mode")

_ID_LENGTH = 16

# The server's reason for refusing the id of a deleted run. The error has no type or code of its own.
_DELETED_MESSAGE = "previously created and deleted"


def patch(wandb: Any) -> None:
    """Patch the module. A folder of logs with the same name can be imported too, and is left alone."""
    if hasattr(wandb, "init"):
        init, log = others.wandb_patches(wandb)
        runs = _Runs(wandb)
        init.wrap(runs.with_id)
        log.wrap(runs.with_implicit_init)
        others.wandb_config_patch(wandb).wrap(runs.with_changeable_values)


class _Runs:
    """The runs that this process has opened."""

    def __init__(self, wandb: Any) -> None:
        self._wandb = wandb
        self._ids: set[str] = set()
        self._location_file = state_folder() / ".trackers" / JOB.name

    def with_id(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def init(*args: Any, **kwargs: Any) -> Any:
            if not JOB.is_first or _has_chosen_run(kwargs):
                return original(*args, **kwargs)
            run = self._open(partial(original, *args, **{**kwargs, "resume": "allow"}))
            if not self._ids:
                self._save_location(kwargs)
            self._ids.add(run.id)
            return run

        return init

    def with_changeable_values(self, original: Callable[..., Any]) -> Callable[..., Any]:
        """Let the script change the configuration of a continued run. An extended one has another number of epochs."""

        @wraps(original)
        def check(config: object, key: str, val: object, allow_val_change: bool | None = None) -> Any:
            run = self._wandb.run
            is_continued = run is not None and run.id in self._ids and run.resumed
            return original(config, key, val, allow_val_change or is_continued or None)

        return check

    def with_implicit_init(self, original: Callable[..., Any]) -> Callable[..., Any]:
        """Open the run in a process that has become the first rank after the script's call of ``init``."""

        @wraps(original)
        def log(*args: Any, **kwargs: Any) -> Any:
            if self._wandb.run is None and JOB.is_first and not self._ids and self._location_file.exists():
                self._wandb.init(**json.loads(self._location_file.read_text()))
            run = self._wandb.run
            return run.log(*args, **kwargs) if run else original(*args, **kwargs)

        return log

    def _open(self, init: Callable[..., Any]) -> Any:
        """Open the job's next run. A deleted run's id determines its successor's, so all machines find the same one."""
        run_id = _derive_id(JOB.run_key(len(self._ids)))
        while True:
            # W&B retries a deleted id until its timeout, so remember the refusal.
            tombstone = self._location_file.with_name(f"{JOB.name}.{run_id}.deleted")
            if not os.path.exists(tombstone):
                try:
                    return init(id=run_id)
                except self._wandb.errors.CommError as error:
                    if _DELETED_MESSAGE not in str(error):
                        return self._continue_offline(init, error)
                warn(f"the W&B run {run_id} was deleted, so this job continues in a new run", kind="service")
                _try_to_write(tombstone, "")
            run_id = _derive_id(run_id)

    def _continue_offline(self, init: Callable[..., Any], error: Exception) -> Any:
        """Keep an outage from failing a recovery. At the job's first start, the error is more likely a mistake."""
        was_opened = os.path.exists(self._location_file) or not launch_plan().is_first
        if not was_opened or isinstance(error, self._wandb.errors.AuthenticationError):
            raise error
        # W&B's service keeps the id of a failed `init` in use, so this run gets a random one.
        run = init(mode="offline", resume=None)
        warn(
            f"cannot reopen the W&B run ({error}); logging offline. To upload that later, run"
            f" `wandb sync {Path(run.dir).parent}`",
            kind="service",
        )
        return run

    def _save_location(self, kwargs: dict[str, Any]) -> None:
        location = {name: str(kwargs[name]) for name in _LOCATING_ARGUMENTS if kwargs.get(name)}
        # Without the file, the script has to call `init` from `run.on_first`.
        _try_to_write(self._location_file, json.dumps(location))


def _derive_id(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:_ID_LENGTH]


def _try_to_write(path: Path, text: str) -> None:
    temporary = path.with_name(f"{path.name}.partial")
    with suppress(OSError):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary.write_text(text)
        temporary.replace(path)


def _has_chosen_run(kwargs: dict[str, Any]) -> bool:
    settings = kwargs.get("settings") or {}
    if not isinstance(settings, dict):
        settings = {name: getattr(settings, name, None) for name in _CHOOSING_SETTINGS}
    return (
        any(map(kwargs.get, _CHOOSING_ARGUMENTS))
        or any(map(settings.get, _CHOOSING_SETTINGS))
        or any(map(os.environ.get, _CHOOSING_VARIABLES))
        or (kwargs.get("resume") or os.environ.get("WANDB_RESUME") or "allow") != "allow"
    )
