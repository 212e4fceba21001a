"""The base class of the tests of `muster.transformers`, which run `transformers_script.py`."""

import json
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace

from script_runner import ScriptRunner

SCRIPT = Path(__file__).with_name("transformers_script.py")
TIMINGS = ("_runtime", "_per_second", "_time")
RUNNER = ScriptRunner("transformers_preload")


def without_timings(history):
    return [{name: value for name, value in entry.items() if not name.endswith(TIMINGS)} for entry in history]


def checkpoints(folder):
    return sorted(int(path.name.split("-")[1]) for path in Path(folder, "out").glob("checkpoint-*"))


class TransformersTest(unittest.TestCase):
    script = SCRIPT

    def folder(self):
        folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.addCleanup(folder.cleanup)
        return Path(folder.name)

    def start(self, folder, ranks=0, options=(), kills=(), variables=None, variations=(), **settings):
        """Run the script, and return its exit code and output."""
        arguments = [self.script, json.dumps({**settings, "with": variations})]
        return RUNNER.run(folder, arguments, ranks, options, kills, **(variables or {}))

    def train(self, folder=None, **settings):
        """Run the script, which must succeed, and return its results."""
        folder = folder or self.folder()
        (folder / "result.json").unlink(missing_ok=True)
        outcome = self.start(folder, **settings)
        self.assertEqual(outcome.code, 0, outcome.output)
        result = SimpleNamespace(**json.loads((folder / "result.json").read_text()), **vars(outcome), folder=folder)
        result.history = without_timings(result.history)
        return result

    def assert_fails(self, message, folder=None, **settings):
        outcome = self.start(folder or self.folder(), **settings)
        self.assertNotEqual(outcome.code, 0, outcome.output)
        self.assertIn(message, outcome.output)
        return outcome

    def assert_identical(self, actual, expected):
        self.assertEqual(actual.history, expected.history, actual.output)
        self.assertEqual(actual.digest, expected.digest, actual.output)
