"""Runs the program again as rank 1, up to the start of training, so that its data can be compared with rank 0's.

The trial runs in a sandbox, and does not connect to a rank. ``muster._adapter.divided_data`` describes the data.
"""

import json
import os
import sys

from .imports import when_imported
from .plan import LaunchPlan, with_changes

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_MAX_ERROR_LENGTH = 300

# The trial that this process can start. A torchrun script has none.
trial: "SecondRank | None" = None


def install(plan: LaunchPlan) -> "SecondRank":
    """Records how this process has started, unless that has been done."""
    global trial
    trial = trial or SecondRank(plan)
    return trial


class SecondRank:
    """The command of this process, as it was before the program could change its folder and its variables."""

    def __init__(self, plan: LaunchPlan) -> None:
        self._folder = os.getcwd()
        self._variables = dict(os.environ)
        # The members of a replica group compare their data themselves, and a sandbox cannot hold another.
        self.can_run = plan.kind == "run" and not plan.sandbox_folder
        # Set if this process is such a trial: the file for the description of its data.
        self.output_file = plan.second_rank_file
        if self.output_file:
            when_imported("torch.cuda", _keep_device)

    def run(self) -> bytes:
        """Returns what the trial has written to its ``output_file``. Raises ``ChildProcessError`` if it has failed."""
        import subprocess
        import tempfile

        with tempfile.TemporaryDirectory(prefix="muster-boot-rank-") as folder:
            output_file = os.path.join(folder, "data")
            with open(os.path.join(folder, "plan.json"), "w") as plan:
                json.dump({"writable": [folder]}, plan)
            os.mkdir(os.path.join(folder, "changes"))
            # The trial must leave no trace in the job's records.
            absent = dict.fromkeys(("exits_folder", "inputs", "progress_file", "relaunch_file"))
            variables = with_changes(
                self._variables, is_first=False, sandbox_folder=folder, second_rank_file=output_file, **absent
            )
            with open(os.path.join(folder, "log"), "w+", errors="replace") as log:
                command = [sys.executable, *sys.orig_argv[1:]]
                code = subprocess.call(
                    command, cwd=self._folder, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
                if not os.path.exists(output_file):
                    log.seek(0)
                    last_line = log.read().strip().rpartition("\n")[2]
                    raise ChildProcessError(last_line[:_MAX_ERROR_LENGTH] if code else "it exited before training")
            with open(output_file, "rb") as output:
                return output.read()


def _keep_device(cuda: "Any") -> None:
    """Ignores ``set_device(local_rank)``. The trial has the local rank 1, but only the GPU of its parent."""
    set_device = cuda.set_device
    cuda.set_device = lambda device: set_device(0)
