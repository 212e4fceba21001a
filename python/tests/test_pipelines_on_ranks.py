"""Tests that loaders, streams, phases and rounds give one result on any number of ranks, despite kills."""

import json
import os
import subprocess
import sys
from pathlib import Path

from launcher import MUSTER, LauncherTest

LOOP = [sys.executable, str(Path(__file__).resolve().with_name("pipeline_loop.py"))]


class PipelinesOnRanksTest(LauncherTest):
    def in_process(self, **variables):
        folder, package = self.folder(), str(Path(__file__).resolve().parents[1])
        subprocess.run(LOOP, cwd=folder, env={**os.environ, "PYTHONPATH": package, **variables}, check=True)
        return json.loads((folder / "result").read_text())

    def on_ranks(self, folder, nproc, **variables):
        options = "--nproc", nproc, "--shards", "4", "--detect-ms", "10000", "--json"
        launcher = self.launch(folder, *options, command=LOOP, **variables)
        self.assertEqual(launcher.wait(), 0, launcher.read())
        for kill in variables.get("KILLS", "").split():
            self.assertTrue((folder / kill).exists(), kill)
        events = [json.loads(line) for line in launcher.read().splitlines() if line.startswith("{")]
        return json.loads(launcher.read("result")), events, launcher.environment

    def test_kills_in_every_phase_change_nothing(self):
        expected = self.in_process()
        self.assertEqual((expected[1], len(expected[2])), (20, 5))
        result, _, _ = self.on_ranks(self.folder(), "1", KILLS="finish-3 update-5 forward-9 evaluate-16")
        self.assertEqual(result, expected)
        folder = self.folder()
        result, events, environment = self.on_ranks(folder, "3:3", KILLS="finish-6 update-9 forward-14")
        self.assertEqual(result, expected)
        steps = [event for event in events if event["event"] == "step"]
        self.assertEqual([(event["step"], event["total_steps"]) for event in steps], [(n + 1, 0) for n in range(20)])
        evaluations = {event["step"] for event in events if event["event"] == "evaluated"}
        self.assertEqual(evaluations, {3, 6, 12, 16, 20})

        command = [MUSTER, "ledger", "job", "--verify"]
        ledger = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        self.assertIn("samples: 68 read, in 5 complete epochs", ledger.stdout, ledger.stderr)

        # A stream that has ended continues if it gets another epoch.
        self.assertEqual(self.on_ranks(folder, "2", EPOCHS="3")[0], self.in_process(EPOCHS="3"))
