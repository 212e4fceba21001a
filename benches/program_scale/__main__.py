"""PYTHONPATH=python python -m benches.program_scale MUSTER [SECTION [RANKS...]]

The sections are jobs, store, members and one-program. The first needs ss and strace.
"""

import os
import subprocess
import sys
import tempfile

from benches.report.tables import format_header

from . import jobs

DEFAULT_SIZES = {"jobs": [4, 8], "store": [128, 256, 1024], "members": [8, 32, 64], "one-program": [8, 1024]}
COLUMNS = {
    "store": ["clients", "packets per client", "bytes per client", "descriptors", "CPU time of the store, s"],
    "members": ["members", "connections", "packets to the store", "bytes with the store", "packets per gather"],
    "one-program": ["ranks", "work", "bytes", "CPU time, ms"],
}


def run_section(muster: str, section: str, sizes: list[int]) -> None:
    if section == "jobs":
        jobs.main(muster, sizes)
        return
    print(format_header(*COLUMNS[section]), flush=True)
    for size in sizes:
        script = [sys.executable, "-m", f"benches.program_scale.programs.{section.replace('-', '_')}", str(size)]
        # A torchrun script gets the address of its rank's store.
        launcher = [] if section == "one-program" else [muster, "run", "--torchrun", "--detect-ms=20000", "--"]
        with tempfile.TemporaryDirectory() as folder:
            variables = jobs.variables(folder)
            result = subprocess.run([*launcher, *script], cwd=folder, env=variables, capture_output=True, text=True)
        output = result.stdout + result.stderr
        rows = [line[line.index("| ") :] for line in output.splitlines() if line.endswith(" |")]
        if result.returncode or not rows:
            sys.exit(output)
        print("\n".join(rows), flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2 or not DEFAULT_SIZES.keys() >= set(sys.argv[2:3]):
        sys.exit(__doc__)
    for name in sys.argv[2:3] or DEFAULT_SIZES:
        run_section(os.path.abspath(sys.argv[1]), name, list(map(int, sys.argv[3:])) or DEFAULT_SIZES[name])
        print()
