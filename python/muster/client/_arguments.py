"""Conversion of Python values to arguments of the ``muster`` command."""

import json
import math
import numbers
import os
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta

from muster.client._errors import InvalidRequestError
from muster.client._records import JobRef, Submission


def flag(name: str, *values: object) -> list[str]:
    """Return one argument per value, except for ``None``. The ``=`` keeps a value from being read as a flag."""
    return [f"--{name}={value}" for value in values if value is not None]


def job_name(job: JobRef) -> str:
    if not isinstance(job, JobRef):
        raise InvalidRequestError(f"{job!r} is not a job; pass its name, or the value that submit() returned")
    return job if isinstance(job, str) else job.name


def job_names(jobs: JobRef | Iterable[JobRef]) -> list[str]:
    """Return names, expanding a ``Submission`` into its jobs. An array's name would include its earlier jobs too."""
    listed = jobs if isinstance(jobs, Iterable) and not isinstance(jobs, str) else [jobs]
    names = []
    for item in listed:
        if isinstance(item, Submission):
            names += [job_name(job) for job in item.jobs]
        else:
            names.append(job_name(item))
    return names


def duration(time: str | timedelta | None) -> str | None:
    return f"{math.ceil(time.total_seconds())}s" if isinstance(time, timedelta) else time


def array_spec(indices: range | str | None, limit: int | None) -> str | None:
    """Return the value of ``--array``, such as ``0-9:1%2``."""
    if indices is None:
        if limit is not None:
            raise InvalidRequestError("array_limit needs an array, such as array=range(10)")
        return None
    if isinstance(indices, range) and indices and indices.step > 0:
        indices = f"{indices[0]}-{indices[-1]}:{indices.step}"
    if not isinstance(indices, str):
        raise InvalidRequestError(f'array is {indices!r}; expected ascending indices, such as range(10) or "0-9"')
    return indices if limit is None else f"{indices}%{limit}"


def settings(overrides: Mapping[str, object], is_array: bool, prefix: str = "") -> Iterator[str]:
    """Yield the values of ``--set``. A nested mapping is a section of the job file."""
    for key, value in overrides.items():
        path = f"{prefix}{key}"
        if "=" in path:
            raise InvalidRequestError(f"overrides: {path!r} is not a key; expected one such as 'train.seed'")
        if isinstance(value, Mapping):
            yield from settings(value, is_array, f"{path}.")
        else:
            yield f"{path}={_toml(path, value, is_array)}"


def _toml(path: str, value: object, is_array: bool) -> str:
    if isinstance(value, os.PathLike):
        value = os.fsdecode(value)
    if isinstance(value, timedelta):
        value = duration(value)
    if isinstance(value, str):
        # Without quotes, the index becomes a number or a string, whichever the key takes.
        if is_array and value == "{index}":
            return value
        # A JSON string is a TOML string, except that TOML forbids a raw DEL and escaped surrogate pairs.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, bool):
        return str(value).lower()
    # The abstract types include NumPy's scalars.
    if isinstance(value, numbers.Integral):
        return str(int(value))
    if isinstance(value, numbers.Real):
        return repr(float(value))
    if isinstance(value, list | tuple):
        return f"[{', '.join(_toml(path, item, is_array) for item in value)}]"
    raise InvalidRequestError(
        f"overrides: {path} has the type {type(value).__name__}; expected a string, path, number, boolean or list"
    )


def list_flag(name: str, *values: str) -> list[str]:
    """Like :func:`flag`, for a flag whose values the command splits at commas."""
    for value in values:
        if "," in value:
            raise InvalidRequestError(f"--{name} value {value!r} contains a comma; pass each item separately")
    return flag(name, *values)
