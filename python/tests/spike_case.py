"""The base class of the tests of loss spikes and skipped steps."""

import json
import os

from replay_case import TESTS, ReplayCase
from warm_python import warm_python

SKIP = "--set=train.on_spike=skip"


def of_kind(kind, events):
    return [event for event in events if event.get("event") == kind]


def skipped_steps(events):
    return [event["step"] for event in of_kind("step", events) if "skipped" in event]


def hashes(events):
    return events[-1]["arena_hash"], events[-1]["optimizer_hash"]


class SpikeCase(ReplayCase):
    def command(self, **options):
        return os.environ.get("PYTHON_EXEC") or warm_python(), TESTS / "spiking_loop.py", json.dumps(options)

    def events(self, command, *arguments, **options):
        output = self.muster(command, "--json", "--detect-ms=20000", *arguments, **options)
        return [json.loads(line) for line in output.splitlines() if line.startswith('{"time"')]

    def run_loop(self, *flags, **options):
        events = self.events("run", "--name=job", "--fresh", "--shards=4", *flags, "--", *self.command(**options))
        if "kill" in options:
            self.assertTrue((self.directory / "killed").exists(), "no process was killed")
        return events

    def assert_found(self, events, sample):
        """Check that each spike names only the sample's shard, and return the first."""
        spikes = of_kind("spike", events)
        self.assertTrue(spikes)
        for spike in spikes:
            self.assertIn(sample, spike["shards"][0]["samples"])
            self.assertEqual(spike["num_shards"], 1)
        return spikes[0]
