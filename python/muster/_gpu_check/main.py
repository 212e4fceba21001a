"""Runs the checks in order, prints their results, and keeps the report current."""

import contextlib
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from muster._gpu_check.checks import Check, Checks, Gpus
from muster._gpu_check.commands import CheckFailed, Commands
from muster._gpu_check.report import Result, Status, write_report

_FAILED = 1
_INVALID_INPUT = 2
_INTERRUPTED = 130


def main(muster: str, report: str) -> int:
    """Return the exit code of ``muster doctor --pytorch``. ``muster`` is the path of that command."""
    try:
        with tempfile.TemporaryDirectory(prefix="muster-check-", ignore_cleanup_errors=True) as folder:
            return _check_machine(Commands(muster, Path(folder)), Path(report))
    except CheckFailed as error:
        print(f"error: PyTorch cannot use this machine's GPUs: {error}", file=sys.stderr)
        return _FAILED
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return _INTERRUPTED


def _check_machine(commands: Commands, report: Path) -> int:
    gpus = Gpus.find(commands)
    if not gpus.names:
        remedy = "install a CUDA build of PyTorch" if gpus.cuda_version is None else "run `muster doctor` for the cause"
        print(f"error: PyTorch {gpus.torch_version} sees no GPU, so nothing was checked; {remedy}", file=sys.stderr)
        return _FAILED

    machine = _describe_machine(commands, gpus)
    machine_transcript = list(commands.transcript)
    results: list[Result] = []
    try:
        write_report(report, machine, machine_transcript, results)
    except OSError as error:
        print(f"error: cannot write {report}: {error.strerror}; pass another path to --pytorch", file=sys.stderr)
        return _INVALID_INPUT

    print(machine, flush=True)
    for check in Checks(commands, gpus).all():
        result = _run_check(check, commands, num_gpus=len(gpus.names))
        print(f"{result.status:<8}{result.title}: {result.description}", flush=True)
        results.append(result)
        # The next check may hang the machine.
        write_report(report, machine, machine_transcript, results)
    print(f"The results are in {report}. It has addresses and paths of this machine, so read it before you share it.")
    has_failure = any(result.status == "FAIL" for result in results)
    return _FAILED if has_failure else 0


def _describe_machine(commands: Commands, gpus: Gpus) -> str:
    """Return a line about the machine, and add its details to the transcript."""
    version = commands.muster("--version").strip()
    # A finding of `doctor` does not keep the checks from running, and a container may lack nvidia-smi.
    with contextlib.suppress(CheckFailed):
        commands.muster("doctor")
    with contextlib.suppress(CheckFailed, FileNotFoundError):
        commands.run(["nvidia-smi", "topo", "-m"])
    models = ", ".join(f"{count} x {name}" for name, count in Counter(gpus.names).items())
    return f"{models}; PyTorch {gpus.torch_version} with CUDA {gpus.cuda_version}; {version}"


def _run_check(check: Check, commands: Commands, num_gpus: int) -> Result:
    commands.transcript.clear()
    started_at = time.monotonic()
    status: Status = "skipped"
    description = f"it needs {check.min_gpus} GPUs"
    if num_gpus >= check.min_gpus:
        try:
            description = check.run()
            status = "ok"
        except CheckFailed as error:
            description = str(error)
            status = "FAIL"
    return Result(check.title, status, description, time.monotonic() - started_at, list(commands.transcript))
