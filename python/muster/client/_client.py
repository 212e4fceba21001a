"""The client, which runs the ``muster`` command with ``--json``.

That command prepares jobs, sends code snapshots, handles TLS and logins, and follows the leader.
"""

import math
import os
import selectors
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta

from muster._types import JsonObject
from muster.client._arguments import array_spec, duration, flag, job_name, job_names, list_flag, settings
from muster.client._command import Command, find_binary, start
from muster.client._errors import InvalidRequestError, JobFailedError, MusterError, WaitTimeoutError
from muster.client._records import Job, JobRef, JobResult, JobStatus, LogLine, Submission, from_json

# Workers forward a rank's last lines after its job has finished, and nothing marks the last one.
_LAST_OUTPUT_TIMEOUT_S = 1.0


class Client:
    """A client for one cluster. It holds no connection, so threads can share it.

    Args:
        coordinator: ``HOST:PORT`` of one or more coordinators. The default is that of the ``muster`` command:
            ``MUSTER_COORDINATOR``, your cluster on this machine, or your newest login.
        binary: The ``muster`` command. The default is the one in this interpreter's scripts folder, or on the PATH.
        connect_timeout: Seconds to keep retrying whenever no coordinator responds.
        env: Additional environment variables for the command, such as the values of secrets.
    """

    def __init__(
        self,
        coordinator: str | Sequence[str] | None = None,
        *,
        binary: str | os.PathLike[str] | None = None,
        connect_timeout: float = 10,
        env: Mapping[str, str] | None = None,
    ) -> None:
        if not 0 < connect_timeout < math.inf:
            raise InvalidRequestError(f"connect_timeout is {connect_timeout}; expected a positive number of seconds")
        addresses = coordinator if coordinator is None or isinstance(coordinator, str) else ",".join(coordinator)
        self._options = [*flag("coordinator", addresses), *flag("timeout", math.ceil(connect_timeout))]
        self._binary = find_binary(binary)
        self._env = dict(env or {})

    def submit(
        self,
        job_file: str | os.PathLike[str],
        *,
        name: str | None = None,
        overrides: Mapping[str, object] | None = None,
        fresh: bool = False,
        rerun: bool = False,
        take_over: bool = False,
        secrets: Iterable[str] = (),
        priority: int | None = None,
        team: str | None = None,
        time_limit: str | timedelta | None = None,
        after: JobRef | Iterable[JobRef] = (),
        after_failure: JobRef | Iterable[JobRef] = (),
        after_any: JobRef | Iterable[JobRef] = (),
        labels: Mapping[str, str] | None = None,
        gpu_model: str | None = None,
        hold: bool = False,
        array: range | str | None = None,
        array_limit: int | None = None,
    ) -> Submission:
        """Submit a job or an array. A job that already exists is resumed, or left as it is if it runs or is complete.

        Args:
            job_file: The job file. A script needs one with a ``[program]`` section.
            name: The name of the job or the array.
            overrides: Values for keys of the job file, such as ``{"train.seed": 7}``.
            fresh: Discard any earlier run with this name and start over.
            rerun: Run the code after a finished program's loop again, even if nothing has changed.
            take_over: Continue the job with this name even if another project submitted it.
            secrets: Names of environment variables to pass to the job's ranks, encrypted.
            priority: From -1000 to 1000. Higher goes first.
            team: The team whose quota the job uses.
            time_limit: The longest that the job may run, such as ``"2h"``.
            after: Jobs or arrays that must complete first.
            after_failure: Jobs or arrays that must fail first.
            after_any: Jobs or arrays that must end first, in any state.
            labels: Labels that the job's workers must have.
            gpu_model: The GPU model that the job needs, such as ``"H100"``.
            hold: Keep the job in the queue until :meth:`release`.
            array: Submit one job per index, such as ``range(10)``. ``{index}`` is replaced in ``overrides``.
            array_limit: The most jobs of the array that run at once.
        """
        values = {**(overrides or {}), **({} if name is None else {"name": name})}
        options = [
            *flag("set", *settings(values, array is not None)),
            *(["--fresh"] if fresh else []),
            *(["--rerun"] if rerun else []),
            *(["--take-over"] if take_over else []),
            *flag("secret", *([secrets] if isinstance(secrets, str) else secrets)),
            *flag("priority", priority),
            *flag("team", team),
            *flag("time-limit", duration(time_limit)),
            *list_flag("after", *job_names(after)),
            *list_flag("after-failure", *job_names(after_failure)),
            *list_flag("after-any", *job_names(after_any)),
            *list_flag("label", *(f"{key}={value}" for key, value in (labels or {}).items())),
            *flag("gpu-model", gpu_model),
            *(["--hold"] if hold else []),
            *flag("array", array_spec(array, array_limit)),
        ]
        jobs = tuple(from_json(Job, line) for line in self._run("submit", os.fspath(job_file), "--json", *options))
        # The jobs of an array are named NAME-INDEX.
        return Submission(jobs[0].name if array is None else _base_name(jobs[0].name).rpartition("-")[0], jobs)

    def wait(self, job: JobRef, timeout: float | timedelta | None = None, *, check: bool = True) -> JobResult:
        """Wait for a job to finish, through suspensions and leader changes.

        Raises:
            WaitTimeoutError: ``timeout`` seconds have passed. The job continues, as it does after Ctrl-C.
            JobFailedError: The job did not complete or its program failed, and ``check`` is set.
        """
        name = _single_job(job)
        timeout_s = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        with self._start("wait", name, "--json") as waiter:
            result = _read_result(waiter, name, math.inf if timeout_s is None else timeout_s)
        if check and (result.state != "completed" or result.exit_code):
            raise JobFailedError(result)
        return result

    def logs(self, job: JobRef, *, follow: bool = False, rank: int | None = None) -> Generator[LogLine, None, None]:
        """Yield the output of a job's ranks, or of one rank. With ``follow``, continue until the job has finished."""
        name = _single_job(job)
        options = ["--json", *flag("rank", rank)]
        last = None
        if follow:
            with self._start("logs", name, "--follow", *options) as logs, self._start("wait", name, "--json") as waiter:
                last = yield from _follow(logs, waiter, name)
        # A follower that was quiet may have been connecting, so read what it missed.
        lines = [from_json(LogLine, line) for line in self._run("logs", name, *options)]
        num_seen = max((number for number, line in enumerate(lines, 1) if line == last), default=0)
        yield from lines[num_seen:]

    def status(self, job: JobRef) -> JobStatus:
        """Return a job's current state, and its place in the queue."""
        return from_json(JobStatus, self._run("show", _single_job(job), "--json")[0])

    def cancel(self, job: JobRef) -> None:
        """Ask a job, an array or a sweep to save a checkpoint and stop. :meth:`wait` returns once it has stopped."""
        self._run("cancel", job_name(job), "--json")

    def hold(self, job: JobRef) -> None:
        """Keep a job, an array or a sweep in the queue until :meth:`release`."""
        self._run("hold", job_name(job), "--json")

    def release(self, job: JobRef) -> None:
        """Let a held job, array or sweep start."""
        self._run("release", job_name(job), "--json")

    def _start(self, command: str, operand: str, *options: str) -> AbstractContextManager[Command]:
        if command != "submit":
            # The client addresses one cluster, so a local run in the state directory must not take a job's name.
            options = (*options, *flag("state", os.devnull))
        # After `--`, an operand that starts with a dash is not a flag.
        return start([self._binary, command, *self._options, *options, "--", operand], {**os.environ, **self._env})

    def _run(self, command: str, operand: str, *options: str) -> list[JsonObject]:
        with self._start(command, operand, *options) as running:
            lines = running.read_all()
            running.check()
        return lines


def _base_name(name: str) -> str:
    """Remove the user from ``USER/NAME`` or ``NAME@USER``."""
    return name.rpartition("/")[2].partition("@")[0]


def _single_job(job: JobRef) -> str:
    if isinstance(job, Submission) and job.name != job.jobs[0].name:
        raise _array_error(job.name)
    return job_name(job)


def _array_error(name: str) -> InvalidRequestError:
    return InvalidRequestError(f"{name} is an array; pass one of its jobs, which are in Submission.jobs")


def _read_result(waiter: Command, name: str, timeout_s: float = math.inf) -> JobResult:
    try:
        lines = waiter.read_all(timeout_s)
    except TimeoutError:
        raise WaitTimeoutError(f"job {name} did not finish within {timeout_s:g} s; it was not cancelled") from None
    # The exit code is also nonzero for a job that did not complete, so only a missing result is an error.
    if not lines:
        waiter.check()
        raise MusterError(f"muster wait printed no result for job {name}")
    if _base_name(lines[-1]["job"]) != _base_name(name):
        raise _array_error(name)
    return from_json(JobResult, lines[-1])


def _follow(logs: Command, waiter: Command, name: str) -> Generator[LogLine, None, LogLine | None]:
    """Yield lines until the job has finished and its output is quiet. Return the last line."""
    last = None
    timeout_s = None
    with selectors.DefaultSelector() as selector:
        selector.register(logs, selectors.EVENT_READ)
        selector.register(waiter, selectors.EVENT_READ)
        while ready := selector.select(timeout_s):
            if any(key.fileobj is logs for key, _ in ready):
                if (lines := logs.read()) is None:
                    logs.check()
                    break
                for line in lines:
                    yield (last := from_json(LogLine, line))
            else:
                selector.unregister(waiter)
                _read_result(waiter, name)
                timeout_s = _LAST_OUTPUT_TIMEOUT_S
    return last
