"""The values that the client returns, parsed from the JSON output of the ``muster`` command."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, TypeVar


@dataclass(frozen=True)
class Job:
    """One submitted job."""

    name: str
    status: str
    """``queued``, ``resumed``, ``already_running`` or ``already_finished``."""
    step: int
    """The step that the job resumes from."""


@dataclass(frozen=True)
class Submission:
    """The result of :meth:`Client.submit`: one job, or the jobs of an array."""

    name: str
    """The name of the job or the array."""
    jobs: tuple[Job, ...]


@dataclass(frozen=True)
class JobStatus:
    """A job's current state. A queue field is ``None`` if it is unknown or does not apply."""

    name: str
    state: str
    """``queued``, ``running``, ``stopping``, or one of the states of a :class:`JobResult`."""
    reason: str
    owner: str
    step: int
    total_steps: int
    world_size: int
    priority: int | None
    team: str | None
    position: int | None
    estimated_start: float | None
    """Seconds since the epoch."""
    held: bool | None
    time_limit_s: float | None
    array: str | None
    raw: Mapping[str, Any] = field(repr=False, compare=False)
    """All fields of ``muster show --json``."""


@dataclass(frozen=True)
class JobResult:
    """The outcome of a finished job."""

    name: str
    state: str
    """``completed``, ``failed``, ``cancelled`` or ``interrupted``."""
    reason: str
    step: int
    metrics: Mapping[str, float | None] = field(hash=False)
    """The last evaluation. NaN and infinity are ``None``."""
    checkpoint: str | None
    """The directory or URL of the last checkpoint."""
    exit_code: int | None
    """The exit code of the job's program, if it failed."""
    raw: Mapping[str, Any] = field(repr=False, compare=False)
    """All fields of the ``finished`` event."""


@dataclass(frozen=True)
class LogLine:
    """One line of a rank's output. ``str(line)`` is its text."""

    text: str
    rank: int
    generation: int
    time: float
    """Seconds since the epoch."""

    def __str__(self) -> str:
        return self.text


JobRef = str | Job | Submission | JobStatus | JobResult

_Record = TypeVar("_Record", Job, JobStatus, JobResult, LogLine)


def from_json(kind: type[_Record], json: Mapping[str, Any]) -> _Record:
    """Build a record from the JSON fields with the same names. Other fields are ignored, since releases add some."""
    values = {**json, "name": json.get("job"), "checkpoint": json.get("path") or None, "raw": json}
    arguments: dict[str, Any] = {item.name: values.get(item.name) for item in fields(kind)}
    return kind(**arguments)
