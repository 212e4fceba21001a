"""Tests that an Accelerate script resumes from the data that an earlier release stored."""

import subprocess
import sys

from released_case import UNPACKED, ReleasedTest


class ReleasedAccelerateTest(ReleasedTest):
    def test_interrupted_job_resumes(self) -> None:
        self.assert_resumes("accelerated", self.open_job("torch2", "accelerated"))

    def test_new_run_continues_from_the_folder_of_save_state(self) -> None:
        recorded = self.open_job("torch2", "accelerated")
        folder = UNPACKED / "accelerated"
        subprocess.run(
            [sys.executable, "train.py", "step_10"], cwd=folder, env=self.environment, check=True, timeout=240
        )
        self.assert_weights(folder / "weights.json", recorded)
