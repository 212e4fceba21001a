"""Run Muster's commands in a benchmark's own folder."""

import os
import subprocess


def run_in(folder: str, program: str, *arguments: str) -> bytes:
    """Return the output of a command that keeps its jobs and its cache in the folder."""
    environment = {**os.environ, "MUSTER_STATE": folder, "MUSTER_CACHE": f"{folder}/cache"}
    return subprocess.run([program, *arguments], cwd=folder, env=environment, capture_output=True, check=True).stdout
