"""Tests of phases, rounds, streams and Ctrl-C with the state on a device."""

import os
import signal
import sys
from pathlib import Path

import pytest
from device_case import DEVICE, LOOP, RUNNER, SHARDED, DeviceCase, expected, lines
from launcher import LauncherTest

# Runs pipeline_loop.py with CPU tensors that Muster treats as on a device.
WRAPPER = f"""
import os, runpy, sys
os.environ["KILLS"] = os.environ["PIPELINE_KILLS"]
from muster._tensors import memory
memory._HOST_DEVICE_TYPE = "none"
sys.path.append({str(Path(__file__).resolve().parents[1])!r})
runpy.run_module("pipeline_loop")
"""


@pytest.mark.full
class PipelinesTest(DeviceCase):
    def result(self, ranks=0, options=(), kills=""):
        folder = self.folder()
        (folder / "main.py").write_text(WRAPPER)
        options = ["--shards", "4", *options]
        outcome = RUNNER.run(folder, [folder / "main.py"], ranks, options, PIPELINE_KILLS=kills)
        self.assertEqual((outcome.code, len(list(folder.glob("*-[0-9]*")))), (0, len(kills.split())), outcome.output)
        self.assertNotIn("falling back", outcome.output)
        return (folder / "result").read_text()

    def test_phases_rounds_and_streams_survive_kills(self):
        plain = self.result()
        for options in (DEVICE, SHARDED):
            with self.subTest(options):
                self.assertEqual(
                    self.result("3:3", options, "update-2 finish-6 update-9 forward-14 evaluate-16"), plain
                )


@pytest.mark.full
class InterruptTest(LauncherTest):
    def test_ctrl_c_saves_a_checkpoint_from_which_the_run_resumes(self):
        variables = {"SETTINGS": '{"device": "unshared", "steps": 60}', "PYTHONPATH": os.environ["PYTHONPATH"]}
        for options in (DEVICE, SHARDED):
            with self.subTest(options):
                folder = self.folder()
                arguments = ["--nproc", "3", "--shards", "6", *options]
                first = self.launch(folder, *arguments, command=[sys.executable, LOOP], **variables)
                first.wait_until(lambda first=first: '"step": 3' in first.read())
                first.signal(signal.SIGINT, [first.process.pid])
                self.assertEqual(first.wait(), 130, first.read())
                last_step = max(step["step"] for step in lines(first.read(), "step"))
                second = self.launch(folder, *arguments, command=[sys.executable, LOOP], **variables)
                self.assertEqual(second.wait(), 0, second.read())
                self.assertEqual(min(step["step"] for step in lines(second.read(), "step")), last_step + 1)
                self.assertEqual(lines(second.read(), "result")[0], expected(steps=60))
