"""The base class of tests that run ``device_loop.py``."""

import json
import re
import tempfile
import unittest
from functools import cache
from pathlib import Path

import torch
from gpu_standin.rules import take_violations
from script_runner import ScriptRunner

LOOP = Path(__file__).with_name("device_loop.py")
GPU = torch.device("cuda", 0)
DEVICE = ["--state-location", "device"]
SHARDED = ["--shard-optimizer"]
RUNNER = ScriptRunner("torch", "torch.distributed")
# A loop may change a gradient while the overlap reads it. Checksums detect that, and the all-reduce is repeated.
LATE_WRITE = r"^race: (?=.*\bread by .* in _reduction/).*\bwrite by (add_ in PyTorch|\w+ in devices/device_loop\.py)"
# So may the first gradient of a parameter that had none, which the overlap does not wait for.
NEW_GRADIENT = r"^race: (?=.*\bread by .* in _reduction/).*\bwrite by copy_ in _reduction/gradient_area\.py"


def launch(folder, ranks=0, options=(), kills=(), variables=None, **settings):
    options = ["--shards", "6", *options]
    outcome = RUNNER.run(folder, [LOOP], ranks, options, kills, SETTINGS=json.dumps(settings), **(variables or {}))
    assert "NCCL violation" not in outcome.output, outcome.output
    return outcome


def lines(outcome, kind):
    """Return the script's reports of one kind, from all ranks. ``outcome`` is a run's result or its output."""
    output = getattr(outcome, "output", outcome)
    return [json.loads(text) for text in re.findall(rf"^(?:\[\d+\] )?{kind} (\{{.*\}})$", output, re.M)]


@cache
def expected(**settings):
    """Return the result of the script on the CPU, without ranks."""
    # Parameters in shared memory are row-major, and on some CPUs a convolution rounds differently in each format.
    device = "unshared" if settings.get("channels_last") else "cpu"
    with tempfile.TemporaryDirectory() as folder:
        outcome = launch(folder, **{**settings, "device": device})
    assert outcome.code == 0, outcome.output
    return lines(outcome, "result")[0]


class DeviceCase(unittest.TestCase):
    _allowed = ()

    def folder(self):
        folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.addCleanup(folder.cleanup)
        return Path(folder.name)

    def allow_violations(self, pattern):
        """Let this test break the stand-in's rules in the ways that match ``pattern``, and in no others."""
        if not self._allowed:
            self.addCleanup(self._check_violations)
        self._allowed = (*self._allowed, pattern)

    def _check_violations(self):
        others = [found for found in take_violations() if not any(re.search(each, found) for each in self._allowed)]
        self.assertFalse(others, "\n".join(others))

    def train(self, ranks, options, kills=(), folder=None, code=0, **settings):
        if settings.get("late") in ("backward", "data", "negate", "cycle"):
            self.allow_violations(LATE_WRITE)
        outcome = launch(folder or self.folder(), ranks, options, kills, **settings)
        if lines(outcome, "new gradient"):
            self.allow_violations(NEW_GRADIENT)
        self.assertEqual(outcome.code, code, outcome.output)
        return outcome

    def assert_result(self, outcome, **settings):
        results = lines(outcome, "result")
        self.assertTrue(results, outcome.output)
        self.assertEqual(results, [expected(**settings)] * len(results), outcome.output)

    def state_hashes(self, outcome):
        """Return Muster's hashes of the parameters, the optimizer's state and the samples."""
        self.assertIsNotNone(outcome.hashes, outcome.output)
        return outcome.hashes
