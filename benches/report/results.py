"""Runs a section, and keeps its raw output and its result in a folder."""

import json
import os
import shlex
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from . import ROOT, ReportError, machine
from .allocator import allocator_variables
from .sections import Section
from .tables import extract_figures

TIMEOUT_S = 1800


@dataclass(frozen=True)
class Result:
    """A successful run of a section."""

    command: str
    setup: dict[str, str]
    peers: dict[str, str | None]
    duration_s: float
    figures: str


def measure(section: Section, binaries: Path, folder: Path) -> Result:
    """Run a section. It leaves NAME.out and NAME.err in ``folder``, and NAME.json if it succeeds."""
    record, output, errors = (folder / f"{section.name}.{suffix}" for suffix in ("json", "out", "err"))
    record.unlink(missing_ok=True)
    peers = {name: machine.peer_version(name) for name in section.peers}
    if missing := [name for name, version in peers.items() if version is None]:
        raise ReportError(f"not installed: {', '.join(missing)}")
    setup = machine.describe(binaries / "muster")
    programs = {"python": sys.executable} | {name: str(binaries / name) for name in ("muster", "muster-bench")}
    # `timeout` signals the benchmark's whole process group, also when it is terminated itself.
    command = ["timeout", "--verbose", "--kill-after=30", str(TIMEOUT_S)]
    command += [programs.get(word, word) for word in shlex.split(section.command)]
    started_at = time.monotonic()
    with tempfile.TemporaryDirectory() as state, output.open("w") as stdout, errors.open("w") as stderr:
        variables = _environment(section) | {"MUSTER_STATE": state}
        run = subprocess.Popen(command, cwd=ROOT, env=variables, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr)
        try:
            run.wait()
        finally:
            run.terminate()
            run.wait()
    duration_s = time.monotonic() - started_at
    if run.returncode:
        raise ReportError(f"exit code {run.returncode} after {duration_s:.0f} s; see {errors}")
    result = Result(section.command, setup, peers, duration_s, extract_figures(output.read_text()))
    if not result.figures:
        raise ReportError(f"no output; see {errors}")
    record.write_text(json.dumps(asdict(result), indent=2))
    return result


def load(folder: Path) -> dict[str, Result]:
    """Return the results in a folder by the names of their sections."""
    return {record.stem: Result(**json.loads(record.read_text())) for record in folder.glob("*.json")}


def _environment(section: Section) -> dict[str, str]:
    """Return a benchmark's environment, without inherited settings that would change what it measures."""
    settings = ("MUSTER_", "MALLOC_", "MIMALLOC_", "GLIBC_TUNABLES")
    variables = {name: value for name, value in os.environ.items() if not name.startswith(settings)}
    variables |= {"PYTHON": sys.executable, "PYTHONPATH": f"{ROOT}/python:{ROOT}/tests/gpu/pytorch"}
    variables |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    if section.tunes_allocator:
        variables |= allocator_variables()
    return variables
