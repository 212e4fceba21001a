"""Tests the hang watchdog on one hang. ``debugging/test_hangs.py`` has the other kinds."""

import sys
from pathlib import Path

from launcher import LauncherTest

SCRIPT = Path(__file__).with_name("hanging_script.py").read_text()


def location(fault):
    """Return the line at which rank 1 hangs."""
    lines = enumerate(SCRIPT.splitlines(), 1)
    return next(f"main.py:{number}" for number, line in lines if line.endswith(f"# {fault}"))


class WatchdogTest(LauncherTest):
    def test_stuck_loader_is_named_and_the_script_restarts(self):
        options = ("--nproc", "2", "--hang-timeout", "10s", "--detect-ms", "20000")
        launcher = self.launch(self.folder(main=SCRIPT), *options, command=(sys.executable, "main.py", "loader"))
        self.assertEqual(launcher.wait(), 0, launcher.read())
        reason = f"rank 1 is loading data at {location('loader')}; rank 0 is waiting in"
        self.assertRegex(launcher.read(), rf"warning: no progress for \d+ s: {reason}")
        self.assertRegex(launcher.read(), rf"rank 1 on \S+: its program hung for \d+ s: {reason}")
