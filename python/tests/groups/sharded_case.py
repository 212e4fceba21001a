"""Runs ``sharded_loop.py``, and compares a disturbed run with an undisturbed one."""

import hashlib
import subprocess

from faults import Faults
from group_support import HERE, GroupTest

# More steps than any test runs. It ends the job with the file `stop`.
ENDLESS = 100_000


def script(folder, layout="fsdp", steps=ENDLESS, *sizes):
    return [HERE / "sharded_loop.py", folder, layout, steps, *sizes]


def result(folder):
    digest = hashlib.sha256((folder / "weights.safetensors").read_bytes()).hexdigest()
    return digest[:12], (folder / "result").read_text()


class ShardedCase(GroupTest):
    def assert_undisturbed_result(self, folder, layout="fsdp", size=2):
        """Check that no committed step was computed again, and that one group without failures ends alike."""
        self.assertEqual(Faults(folder).recomputed_steps(), set())
        reference = self.folder()
        steps = result(folder)[1].split()[0]
        launcher = self.start_groups(reference, "--no-shadows", size=size, script=script(reference, layout, steps))
        self.assertEqual(launcher.process.wait(1800), 0, launcher.read())
        self.assertEqual(result(folder), result(reference))

    def finish(self, cluster):
        (cluster.folder / "stop").touch()
        cluster.run("wait", "job")
        self.assertNotIn("falling back", cluster.run("logs", "job", stderr=subprocess.STDOUT))
