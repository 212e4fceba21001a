"""Measures the schedulers in alternating rounds, and prints a table."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

# For mypy, benches is a folder on the search path and not a package.
from ..report.tables import Spread, format_header, format_row  # type: ignore[import-not-found]

# Slurm listens on every interface, and the end of a PID namespace stops the daemons and their jobs.
NAMESPACES = ("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")


def run_round(name: str, muster: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        command = [*NAMESPACES, sys.executable, "-m", "benches.schedulers.one_round", folder, name, muster]
        figures: dict[str, float] = json.loads(subprocess.check_output(command))
    print(name, figures, file=sys.stderr)
    return figures


def main(muster: str, num_rounds: str = "3") -> None:
    muster = str(Path(muster).resolve())
    rounds = [(run_round("Muster", muster), run_round("Slurm", muster)) for _ in range(int(num_rounds))]
    print(format_header("measure", "Muster", "Slurm", "Muster / Slurm"))
    for name in rounds[0][0]:
        pairs = [(ours[name], theirs[name]) for ours, theirs in rounds]
        ours, theirs = zip(*pairs, strict=True)
        ratios = [first / second for first, second in pairs]
        print(format_row(name, Spread.of(ours), Spread.of(theirs), Spread.of(ratios)))


if __name__ == "__main__":
    main(*sys.argv[1:])
