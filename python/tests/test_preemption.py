"""A PyTorch program that a higher-priority job suspends resumes with its undisturbed result."""

import json
from pathlib import Path

from launcher import LauncherTest
from local_cluster import private_environment, wait_until
from warm_python import warm_python

PACKAGE = Path(__file__).resolve().parents[1]

# The program slows down from step 5 until the urgent job has run, so that it cannot finish first.
SOURCE = """
import os, pathlib, time
import muster, torch

folder = pathlib.Path(os.environ["FOLDER"])
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(64, 8))
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
run = muster.Run(model, optimizer, seed=5, shards=2)
for step in run.steps(data, batch_size=16, epochs=25):
    for (inputs,) in step:
        model(inputs).square().mean().backward()
    optimizer.step()
    if run.step >= 5 and not (folder / "urgent-ran").exists():
        (folder / "started").touch()
        time.sleep(0.3)
"""


class PreemptionTest(LauncherTest):
    def test_suspended_program_repeats_no_step_and_keeps_its_result(self):
        folder = self.folder()
        code = self.folder(main=SOURCE)
        cluster = self.create_cluster(private_environment(folder, PYTHONPATH=str(PACKAGE), FOLDER=str(folder)), code)
        cluster.up()

        def muster(line):
            return cluster.run(*line.split())

        command = json.dumps([warm_python(), "main.py"])
        (code / "job.toml").write_text(f"program.command = {command}\nworkers.max = 1\ntrain.logical_shards = 2")
        (code / "urgent.toml").write_text(f"program.command = {json.dumps(['touch', str(folder / 'urgent-ran')])}")
        (code / "policy.toml").write_text('min_run_time = "0s"')
        muster("policy set policy.toml")
        muster("submit job.toml --set name=victim")
        wait_until((folder / "started").exists)
        muster("submit urgent.toml --set name=urgent --priority 1")
        muster("submit job.toml --set name=undisturbed --after victim")

        results = [json.loads(muster(f"wait {job} --json")) for job in ("victim", "undisturbed")]
        for name in ("arena_hash", "optimizer_hash", "trace"):
            self.assertEqual((results[0][name], len(results[0][name])), (results[1][name], 64), name)
        events = [json.loads(line) for line in muster("logs victim --events").splitlines()]
        self.assertEqual(sum(event["event"] == "suspended" for event in events), 1)
        self.assertEqual([event["step"] for event in events if event["event"] == "step"], list(range(1, 101)))
        self.assertIn("verified up to step 100", muster("ledger victim --verify"))
