"""The job on whose behalf this process opens a tracker."""

import re
import sys
from pathlib import Path

from muster._plan import launch_plan


class Job:
    """The identity of the job, and this process's role in it."""

    def __init__(self) -> None:
        self._is_first: bool | None = None

    @property
    def name(self) -> str:
        """The job's name with a random id. A fork, a rewind and ``--fresh`` change that id. Empty outside a job."""
        return launch_plan().run_id or ""

    @property
    def is_first(self) -> bool:
        """Whether this process writes to the job's run. Two processes must not do so at once."""
        return launch_plan().is_first if self._is_first is None else self._is_first

    @is_first.setter
    def is_first(self, is_first: bool) -> None:
        self._is_first = is_first

    def run_key(self, number: int) -> str:
        """Return the name for a run that the program opens after ``number`` others."""
        # A shell script may run several programs.
        script = re.sub(r"\W", "_", Path(sys.argv[0]).stem)
        return f"{self.name}/{script}/{number + 1}"


JOB = Job()
