"""Tests that control characters in a program's metric names and errors do not reach the terminal."""

import contextlib
import fcntl
import os
import pty
import struct
import subprocess
import sys
import tempfile
import termios
import unittest
from pathlib import Path

from launcher import LONG_DETECT, MUSTER, with_default_detect
from warm_python import warm_python

NAME = "a\x1b[2J\nb\x9b"

SCRIPT = f"""
import muster, torch
data = torch.utils.data.TensorDataset(torch.ones(8, 1))
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer)
run.evaluate(data, lambda batch: {{{NAME!r}: 1.0}}, every=2)
for step in run.steps(data, batch_size=2, epochs=1):
    for (x,) in step:
        loss = model(x).square().mean()
        loss.backward()
        run.log(loss=loss, **{{{NAME!r}: 1.0}})
    optimizer.step()
"""


class TerminalTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)

    def assert_escaped(self, *arguments, stdout=None):
        """Run `muster` on a terminal, check that it shows the escaped text, and return its output."""
        reader, terminal = pty.openpty()
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", 40, 120, 0, 0))
        package = str(Path(__file__).resolve().parents[1])
        environment = {**os.environ, "MUSTER_STATE": str(self.folder / "state"), "TERM": "dumb", "PYTHONPATH": package}
        command = [MUSTER, *with_default_detect(*arguments)]
        output = b""
        with subprocess.Popen(command, cwd=self.folder, env=environment, stdout=stdout or terminal, stderr=terminal):
            os.close(terminal)
            # Reading fails once every process has closed the terminal.
            with contextlib.suppress(OSError):
                while chunk := os.read(reader, 1 << 16):
                    output += chunk
        os.close(reader)
        text = output.decode()
        self.assertIn(r"\u{1b}[2J", text, arguments)
        self.assertNotRegex(text, "\x1b\\[2J|\x9b", arguments)
        return text

    def test_metric_names_are_escaped(self):
        (self.folder / "x.py").write_text(SCRIPT)
        report = self.assert_escaped("run", "--name", "x", "--shards", "1", "--", warm_python(), "x.py")
        self.assertNotRegex(report, r"(?m)^b\\u")
        self.assert_escaped("metrics", "x")
        self.assert_escaped("plot", "x", "--metric", NAME)
        self.assert_escaped("compare", "x", "x", "--metric", NAME)
        self.assertEqual(len(self.assert_escaped("plot", "x", "--metric", "other").splitlines()), 1)

    def test_error_of_a_program_is_escaped(self):
        program = [sys.executable, "-c", r"raise ValueError('\x1b[2J')"]
        # The program's own output goes to stdout unchanged.
        self.assert_escaped("run", "--", *program, stdout=subprocess.DEVNULL)
        command = [MUSTER, "run", LONG_DETECT, "--state", "state", "--name", "x", "--shards", "1", "--", *program]
        subprocess.run(command, cwd=self.folder, capture_output=True, check=False)
        self.assert_escaped("show", "x")
