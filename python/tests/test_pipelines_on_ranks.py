"""Tests that loaders, streams, phases and rounds give one result on any number of ranks, despite kills."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from launcher import LauncherTest
from local_cluster import private_environment
from warm_python import warm_python

PACKAGE = str(Path(__file__).resolve().parents[1])
LOOP = str(Path(__file__).resolve().with_name("pipeline_loop.py"))


class PipelinesOnRanksTest(LauncherTest):
    def setUp(self):
        self.command = [warm_python(), LOOP]

    def in_process(self, **variables):
        folder = self.folder()
        subprocess.run(self.command, cwd=folder, env={**os.environ, "PYTHONPATH": PACKAGE, **variables}, check=True)
        return json.loads((folder / "result").read_text())

    @pytest.mark.full
    def test_one_rank_resumes_every_phase_and_extends_a_stream(self):
        folder = self.folder()
        for variables in {"KILLS": "finish-3 update-5 forward-9 evaluate-16"}, {"EPOCHS": "3"}:
            launcher = self.launch(folder, "--nproc", "1", "--shards", "4", command=self.command, **variables)
            self.assertEqual(launcher.wait(), 0, launcher.read())
            self.assertEqual(json.loads(launcher.read("result")), self.in_process(**{**variables, "KILLS": ""}))
        self.assertRegex(launcher.read(), "resum.* step 20")
        self.assertEqual(len(list(folder.glob("*-[0-9]*"))), 4)

    def test_three_ranks_survive_kills_and_the_ledger_counts_the_samples(self):
        folder = self.folder()
        environment = private_environment(self.folder(), PYTHONPATH=PACKAGE, KILLS="finish-6 update-9 forward-14")
        cluster = self.create_cluster(environment, folder)
        cluster.up("--workers=3")
        program = json.dumps(self.command)
        settings = f"program.command = {program}\nworkers = {{ min = 3, max = 3 }}\ntrain.logical_shards = 4"
        (folder / "job.toml").write_text(f'name = "job"\n{settings}')
        cluster.run("submit", "job.toml")
        cluster.run("wait", "job")
        result = json.loads((folder / "result").read_text())
        self.assertEqual((result, result[1], len(result[2])), (self.in_process(), 20, 5))
        self.assertEqual(len(list(folder.glob("*-[0-9]*"))), 3)
        events = [json.loads(line) for line in cluster.run("logs", "job", "--events", "--json").splitlines()]
        steps = [(event["step"], event["total_steps"]) for event in events if event["event"] == "step"]
        self.assertEqual(steps, [(number + 1, 0) for number in range(20)])
        self.assertEqual({event["step"] for event in events if event["event"] == "evaluated"}, {3, 6, 12, 16, 20})
        self.assertIn("samples: 68 read, in 5 complete epochs", cluster.run("ledger", "job", "--verify"))
