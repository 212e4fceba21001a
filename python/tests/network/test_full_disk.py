"""Local runs whose state directory is on a disk that another program fills. Mounting that disk needs root."""

import signal
import subprocess
import time
from contextlib import contextmanager, suppress

import pytest
from launcher import LauncherTest

NOTICE = "the run keeps its state and waits for space"
NUM_STEPS = 300
PROGRAM = f"""
import os, time
import muster, torch

torch.manual_seed(0)
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = muster.Run(model, optimizer)
for step in run.steps(count={NUM_STEPS}):
    for _ in step:
        model(torch.randn(2, 64)).pow(2).mean().backward()
    optimizer.step()
    print("." * 200)
    if run.is_first:
        with open("steps", "a") as file:
            print(run.step, file=file)
    if not os.path.exists("hurry"):
        time.sleep(0.2)
"""


def num_steps(launcher):
    return len(launcher.read("steps").split())


class FullDiskTest(LauncherTest):
    def setUp(self):
        self.project = self.folder(main=PROGRAM)
        self.disk = self.project / "state"
        self.disk.mkdir()
        if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "disk", self.disk], check=False).returncode:
            self.skipTest("cannot mount a tmpfs")
        self.addCleanup(subprocess.run, ["umount", "--lazy", self.disk], check=True)

    def start(self):
        return self.launch(self.project, "--nproc=2", "--shards=2", "--detect-ms=5000", "--checkpoint-every=20")

    @contextmanager
    def full_disk(self, launcher):
        """Fill the disk, and yield a ``wait_until`` that keeps it full."""
        launcher.wait_until(lambda: num_steps(launcher) > 2)
        with open(self.disk / "filler", "wb", buffering=0) as filler:

            def fill_and_test(condition):
                with suppress(OSError):
                    while filler.write(bytes(1 << 16)):
                        pass
                return condition()

            launcher.wait_until(lambda: fill_and_test(lambda: NOTICE in launcher.read()))
            yield lambda condition: launcher.wait_until(lambda: fill_and_test(condition))
            filler.truncate(0)

    def assert_completes(self, launcher):
        (self.project / "hurry").touch()
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertEqual(num_steps(launcher), NUM_STEPS, "no step is repeated")
        self.assertTrue(list(self.disk.rglob(f"step-{NUM_STEPS:08}-manifest-*")))

    def finish_on_full_disk(self, minutes):
        launcher = self.start()
        with self.full_disk(launcher) as wait_until:
            (self.project / "hurry").touch()
            wait_until(lambda: num_steps(launcher) == NUM_STEPS)
            for _ in range(minutes):
                wait_until(has_passed(seconds=60))
        self.assert_completes(launcher)
        self.assertEqual(launcher.read().count(NOTICE), 1, launcher.read())

    def test_run_completes_once_there_is_space(self):
        self.finish_on_full_disk(minutes=0)

    @pytest.mark.full
    def test_final_checkpoint_waits_for_minutes(self):
        self.finish_on_full_disk(minutes=3)

    @pytest.mark.full
    def test_interrupted_run_waits_for_its_checkpoint(self):
        launcher = self.start()
        with self.full_disk(launcher) as wait_until:
            launcher.process.send_signal(signal.SIGINT)
            # A stopped job on a cluster gives up after 15 s, and a request to the coordinator after 60 s.
            wait_until(has_passed(seconds=75))
        self.assertEqual(launcher.wait(), 130, launcher.read())
        (self.project / "hurry").touch()
        self.assert_completes(self.start())


def has_passed(seconds):
    end = time.monotonic() + seconds
    return lambda: time.monotonic() > end
