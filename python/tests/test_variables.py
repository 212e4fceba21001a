"""Tests that checkpoint manifests record digests of ``program.variables``, and that a job resumes from them."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from launcher import MUSTER, TIMEOUT_S, LauncherTest
from warm_python import warm_python

LOOP = Path(__file__).resolve().with_name("faulty_loop.py")


class VariablesTest(LauncherTest):
    def train(self, folder, token):
        """Run the job without its earlier state, so that it has only the manifests. Return its first world."""
        shutil.rmtree(folder / "state", ignore_errors=True)
        (folder / "job.toml").write_text(
            f"name = 'job'\nprogram.command = {json.dumps([warm_python(), str(LOOP)])}\n"
            f"program.variables = ['HF_TOKEN={token}']\ntrain.logical_shards = 4\ncheckpoint.folder = 'saved'\n"
        )
        environment = {**os.environ, "MUSTER_STATE": str(folder / "state"), "PYTHONPATH": str(LOOP.parents[1])}
        command = [Path(MUSTER).resolve(), "train", "job.toml", "--nproc", "1", "--json"]
        run = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        self.assertEqual(run.returncode, 0, run.stderr)
        manifests = "".join(path.read_text() for path in folder.glob("saved/*/*-manifest-*"))
        self.assertIn("HF_TOKEN=blake3:", manifests)
        self.assertNotIn("planted", manifests + run.stdout + run.stderr)
        return next(event for event in map(json.loads, run.stdout.splitlines()) if event["event"] == "generation")

    def test_job_resumes_from_manifests_without_the_values(self):
        folder = self.folder()
        self.train(folder, "planted1")
        world = self.train(folder, "planted2")
        self.assertEqual(world["from_step"], 12)
        self.assertIn("program.variables was", world["reason"])
