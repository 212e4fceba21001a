"""The base class of the tests of `muster.transformers`, which run `transformers_script.py`."""

import atexit
import functools
import json
import os
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace

from kills import ForkServer

SCRIPT = Path(__file__).with_name("transformers_script.py")
TIMINGS = ("_runtime", "_per_second", "_time")


@functools.cache
def server():
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    started = ForkServer("transformers_preload")
    atexit.register(started.close)
    return started


def without_timings(history):
    return [{name: value for name, value in entry.items() if not name.endswith(TIMINGS)} for entry in history]


def checkpoints(folder):
    return sorted(int(path.name.split("-")[1]) for path in Path(folder, "out").glob("checkpoint-*"))


class TransformersTest(unittest.TestCase):
    def folder(self):
        folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.addCleanup(folder.cleanup)
        return Path(folder.name)

    def start(self, folder, ranks=0, options=(), kills=(), variables=None, variations=(), **settings):
        """Run the script, and return how it ended."""
        arguments = [SCRIPT, json.dumps({**settings, "with": variations})]
        return server().run(folder, arguments, ranks, options, kills, **(variables or {}))

    def train(self, folder=None, **settings):
        """Run the script, which must succeed, and return its results."""
        folder = folder or self.folder()
        (folder / "result.json").unlink(missing_ok=True)
        ended = self.start(folder, **settings)
        self.assertEqual(ended.code, 0, ended.output)
        result = SimpleNamespace(**json.loads((folder / "result.json").read_text()), **vars(ended), folder=folder)
        result.history = without_timings(result.history)
        return result

    def assert_fails(self, message, folder=None, **settings):
        ended = self.start(folder or self.folder(), **settings)
        self.assertNotEqual(ended.code, 0, ended.output)
        self.assertIn(message, ended.output)
        return ended

    def assert_identical(self, found, expected):
        self.assertEqual(found.history, expected.history, found.output)
        self.assertEqual(found.digest, expected.digest, found.output)
