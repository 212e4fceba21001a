"""Reads from the stand-in's logs which rules of CUDA and NCCL the machine's processes have broken."""

import os
from pathlib import Path

from .launch_order import find_cycle


def take_violations() -> list[str]:
    """Describe each race, each further context of a process, and a cycle of launches. This empties the logs."""
    folder = Path(os.environ["STANDIN_LOGS"])
    violations = [f"race: {line}" for line in dict.fromkeys(_take_lines(folder / "races"))]
    violations += [f"second context: {line}" for line in _take_lines(folder / "contexts")]
    launches = {path.suffix[1:]: _take_lines(path) for path in sorted(folder.glob("launches.*"))}
    if cycle := find_cycle(launches):
        violations.append(f"cycle: {cycle}")
    return violations


def _take_lines(path: Path) -> list[str]:
    if not path.exists():
        return []
    # A process that is still running then starts a new file.
    taken = path.rename(path.with_name("taken"))
    # The text after the last newline is a line whose process was killed.
    return taken.read_text(errors="replace").split("\n")[:-1]
