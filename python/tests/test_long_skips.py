"""Tests that a rank may skip the used data of a stream for longer than the hang limit."""

import pytest
from launcher import LauncherTest

# The hang limit is 600 heartbeat timeouts, or 120 s. Skipping takes more than twice as long.
OPTIONS = ("--nproc=2", "--shards=2", "--detect-ms=200", "--hang-timeout=10s")

SCRIPT = """
import itertools, os, time
import muster, torch

is_resumed = os.path.exists("resumed")

def open_shard(shard, num_shards):
    for number in itertools.count():
        time.sleep(2.6 if is_resumed and shard and number < 100 else 0)
        yield torch.full((2, 1), shard + number / 100)

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = muster.Run(model, optimizer)
for step in run.steps(muster.Stream(open_shard), count=110):
    for inputs in step:
        if run.step == 100 and not is_resumed:
            raise RuntimeError("planned failure")
        model(inputs).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.full
class LongSkipTest(LauncherTest):
    def assert_others_wait(self, *options):
        folder = self.folder(main=SCRIPT)
        self.assertEqual(self.launch(folder, *OPTIONS, "--checkpoint-every=100", *options).wait(), 1)
        (folder / "resumed").touch()
        launcher = self.launch(folder, *OPTIONS, *options)
        self.assertEqual(launcher.process.wait(600), 0, launcher.read())
        output = launcher.read()
        self.assertRegex(output, r"rank 1 on \S+ has been skipping the used data of a stream \(\d+ of 100 steps\)")
        self.assertNotRegex(output, "timed out|lost rank|interrupted")

    def test_other_rank_waits(self):
        self.assert_others_wait()

    def test_other_group_waits(self):
        self.assert_others_wait("--group-size=1")
