"""The base class of the tests of ``muster rewind`` and ``muster fork``."""

import json
import shutil

from replay_case import TESTS, ReplayCase, contents

MODEL = """
model = { family = "mlp", hidden = [8, 8], dropout = 0.1 }
data.source = "digits.csv.gz"
train = { steps = 12, global_batch_size = 16, logical_shards = 2 }
"""

PLACEMENT = """
workers.max = 2
checkpoint = { every_steps = 2, keep = 1, keep_every = 4 }
"""


class BranchCase(ReplayCase):
    is_local = True

    def setUp(self):
        super().setUp()
        shutil.copy(TESTS.parents[1] / "examples/digits/digits.csv.gz", self.directory)
        self.write_job(MODEL)

    def write_job(self, text):
        (self.directory / "job.toml").write_text(text + PLACEMENT)

    def finish(self, name, command, *arguments):
        """Run a command that starts a job, and return the job's final hashes."""
        if self.is_local:
            output = self.muster(command, "--json", "--detect-ms=20000", *arguments)
        else:
            self.muster(command, *arguments)
            self.muster("wait", name)
            output = self.muster("logs", name, "--events", "--json")
        last = [event for event in map(json.loads, output.splitlines()) if event["event"] == "finished"][-1]
        self.assertEqual(last["state"], "completed")
        self.muster("ledger", name, "--verify")
        return last["step"], last["arena_hash"], last["optimizer_hash"], last["trace"]

    def start(self, name, *settings):
        flags = [f"--set={setting}" for setting in (f"name={name}", *settings)]
        return self.finish(name, "train" if self.is_local else "submit", "job.toml", *flags)

    def assert_refused(self, line, message):
        before = self.is_local and contents(self.directory)
        output = self.muster(*line.split(), code=2)
        self.assertIn(message, output)
        self.assertEqual(output.count("error:"), 1, output)
        self.assertEqual(self.is_local and contents(self.directory), before)

    def check_fork_and_rewind(self, *settings):
        parent = self.start("a", *settings)
        [folder] = self.directory.glob("**/checkpoints/a-*")
        files = contents(folder)
        self.assertEqual(self.finish("b", "fork", "a", "b", "--step=6", "--same-outputs"), parent)
        self.assertEqual(contents(folder), files)
        rewound = self.finish("a", "rewind", "a", "--to=5", "--skip=7..8")
        # Lightning's state includes the names of the files that it finds in its output folder.
        shutil.rmtree(self.directory / "out", ignore_errors=True)
        self.assertEqual(rewound, self.start("c", *settings, 'train.skip_steps=["7..8"]'))
        self.assertNotEqual(rewound[1], parent[1])
        self.assertLessEqual(files.items(), contents(folder).items())
        self.assertRegex(self.muster("ledger", "a"), f"(?s)void.*rewound to step 5.*{folder}/step-00000012-")
        self.assertIn("forked from job a at step 6", self.muster("ledger", "b"))
        return parent, rewound
