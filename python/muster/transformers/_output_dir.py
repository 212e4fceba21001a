"""Gives all ranks one ``output_dir``, even if each process has named it after the time at which it started."""

import os
from pathlib import Path

from transformers import TrainingArguments

from muster._adapter.folders import launch_folder, mirror
from muster._loop.step import Step
from muster._plan import launch_plan


class OutputDir:
    """The folder of the rank that computes the first shard of a submission. A later submission chooses again."""

    def __init__(self, args: TrainingArguments) -> None:
        self._args = args
        # The submission, and the chosen rank's initial directory, current directory and `output_dir`.
        self.choice: tuple[str, ...] | None = None

    def propose(self, step: Step) -> None:
        """Send this rank's folder, unless one has been chosen. Call this in the inner loop."""
        if self.choice is None and (submission := launch_plan().submission_id):
            folder = os.fspath(self._args.output_dir)
            step.gather(output_dirs=[(submission, launch_folder(), os.getcwd(), folder)])

    def agree(self, step: Step) -> None:
        """Use the first folder that was proposed. Call this after the inner loop."""
        if self.choice is None and (proposals := step.gathered.get("output_dirs")):
            self.load(proposals[0])

    def load(self, choice: tuple[str, ...] | None) -> None:
        """Use a saved choice, if this submission has made it."""
        self.choice = choice if choice and choice[0] == launch_plan().submission_id else None
        if self.choice:
            _, launched_in, current, folder = self.choice
            if current != launched_in:
                folder = os.path.join(current, folder)
            # On another machine, the program may run in a directory with another path.
            if launched_in != launch_folder() and Path(folder).is_relative_to(launched_in):
                folder = os.path.join(launch_folder(), os.path.relpath(folder, launched_in))
            if folder != os.fspath(self._args.output_dir):
                mirror(folder, self._args.output_dir)
                self._args.output_dir = folder
