"""Tests that a job has one run in the real MLflow (local files), W&B (offline) and TensorBoard."""

import shutil
from importlib.util import find_spec
from pathlib import Path

import pytest
from replay_case import ReplayCase
from warm_python import warm_python


@pytest.mark.skipif(not find_spec("mlflow"), reason="only the newest environment has the trackers")
class TrackerTest(ReplayCase):
    def setUp(self):
        super().setUp()
        shutil.copy(Path(__file__).with_name("tracked_script.py"), self.directory / "train.py")
        self.environment |= {
            "MLFLOW_ALLOW_FILE_STORE": "true",
            "MLFLOW_DISABLE_TELEMETRY": "true",
            "MLFLOW_TRACKING_URI": (self.directory / "mlruns").as_uri(),
            "WANDB_ERROR_REPORTING": "false",
            "WANDB_MODE": "offline",
        }

    def start(self, kind, num_steps, *flags, **variables):
        command = warm_python("mlflow", "wandb"), "train.py", kind, str(num_steps)
        return self.muster("run", "--detect-ms=20000", *flags, "--", *command, **variables)

    def runs(self):
        """Return the folders of the MLflow runs, the ids of the W&B runs, and the folders of TensorBoard."""
        return (
            [path.parent for path in self.directory.glob("mlruns/*/*/metrics")],
            # The name is offline-run-TIME-ID, followed by a number if the run starts twice in one second.
            {path.name.split("-")[3] for path in self.directory.rglob("offline-run-*")},
            {path.parent for path in self.directory.rglob("events.out.tfevents.*")},
        )

    def assert_one_run_after_kills_and_a_resume(self, kind, first_step=1):
        output = self.start(kind, 6, "--nproc=2")
        self.assertNotIn("starting it again", output)
        self.assertEqual(len(list(self.directory.glob("killed-*"))), 2)
        self.start(kind, 8)
        self.assertEqual([len(runs) for runs in self.runs()], [1, 1, 1], self.runs())
        lines = (self.runs()[0][0] / "metrics/loss").read_text().splitlines()
        self.assertEqual({int(line.split()[2]) for line in lines}, set(range(first_step, first_step + 8)))

    def test_plain_loop_keeps_its_run_until_it_starts_over(self):
        self.assert_one_run_after_kills_and_a_resume("plain")
        self.start("plain", 1, "--fresh")
        self.assertEqual([len(runs) for runs in self.runs()], [2, 2, 2])

    @pytest.mark.full
    def test_fork_gets_a_new_run_and_a_chosen_id_is_kept(self):
        self.start("plain", 2, WANDB_RUN_ID="chosen")
        self.assertEqual(self.runs()[1], {"chosen"})
        self.muster("fork", "train", "other", "--step=1", "--from-start", "--same-outputs", "--detect-ms=20000")
        self.assertEqual([len(runs) for runs in self.runs()], [2, 2, 2])

    @pytest.mark.full
    def test_transformers_misses_no_step(self):
        self.assert_one_run_after_kills_and_a_resume("transformers")

    @pytest.mark.full
    def test_lightning_misses_no_step(self):
        self.assert_one_run_after_kills_and_a_resume("lightning", first_step=0)
