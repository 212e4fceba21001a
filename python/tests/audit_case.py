"""Runs ``audited_loop.py``, and compares its events with those of one rank without audits."""

import json
from pathlib import Path

from launcher import LauncherTest
from warm_python import warm_python

LOOP = str(Path(__file__).resolve().with_name("audited_loop.py"))
AUDIT = "--set=train.audit_every=2"
HOST = "--state-location=host"
DEVICE = "--state-location=device"
SHARDED = "--shard-optimizer"

_references = {}


def events(launcher, kind):
    """Return the events of one kind from a run with ``--json``."""
    lines = (line for line in launcher.read().splitlines() if line.startswith('{"time"'))
    return [event for event in map(json.loads, lines) if event["event"] == kind]


def results(launcher):
    """Return the parts of a run's events that depend neither on its ranks nor on audits."""
    keys = "step", "loss", "metrics", "grad_digest", "sample_digest"
    steps = [[event[key] for key in keys] for event in events(launcher, "step")]
    return steps, events(launcher, "finished")[-1]["arena_hash"]


class AuditCase(LauncherTest):
    modules = ()

    def train(self, num_ranks, *options, code=0, shards=6, script=(LOOP,), **variables):
        options = "--json", f"--nproc={num_ranks}", f"--shards={shards}", *options
        command = warm_python(*self.modules), *script
        launcher = self.launch(self.folder(), *options, command=command, GLOO_SOCKET_IFNAME="lo", **variables)
        self.assertEqual(launcher.wait(), code, launcher.read())
        return launcher

    def reference(self, **variables):
        key = str(variables)
        if key not in _references:
            _references[key] = results(self.train(1, **variables))
        return _references[key]

    def assert_excluded(self, num_ranks, *options, faults):
        launcher = self.train(num_ranks, AUDIT, *options, FAULT=",".join(faults))
        excluded = events(launcher, "distrusted")
        first_world = [event for event in events(launcher, "rank") if event["generation"] == 1]
        workers = {str(event["rank"]): event["worker"] for event in first_world}
        for fault, event in zip(faults, excluded, strict=True):
            step = fault.split()[0]
            self.assertEqual(event["worker"], workers[launcher.read(f"victim-{step}")])
            self.assertIn(f"of step {step} ", event["reason"])
        self.assertEqual(events(launcher, "generation")[-1]["world_size"], num_ranks - len(faults))
        self.assertEqual(results(launcher), self.reference())
