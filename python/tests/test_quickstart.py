"""Runs the script and the commands of the quickstart, and compares their output with the page."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

from launcher import MUSTER, TIMEOUT_S, LauncherTest

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/getting-started/quickstart.md"


class QuickstartTest(LauncherTest):
    def test_commands_print_what_the_page_shows(self):
        (_, script), *blocks = re.findall(r"```(\w+)\n(.*?)```", PAGE.read_text(), re.DOTALL)
        folder = self.folder(train=script)
        commands = self.folder()
        (commands / "muster").symlink_to(Path(MUSTER).resolve())
        # A link to the interpreter would not find its virtual environment.
        (commands / "python").write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
        (commands / "python").chmod(0o755)
        environment = {
            **os.environ,
            "PATH": f"{commands}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT / "python"),
            "MUSTER_STATE": str(folder / "state"),
        }
        # A reader has not set this.
        environment.pop("OMP_NUM_THREADS", None)

        output = ""
        for language, text in blocks:
            if language == "sh":
                shell = ["timeout", str(TIMEOUT_S), "sh", "-ec", f"exec 2>&1\n{text}"]
                result = subprocess.run(shell, cwd=folder, env=environment, capture_output=True, text=True)
                output = result.stdout
                self.assertEqual(result.returncode, 0, f"{text}\n{output}")
            else:
                parts = (re.escape(part.strip()) for part in text.split("..."))
                self.assertRegex(output, "(?s)" + ".*".join(parts))
        self.assertFalse((folder / "crash").exists(), "no process was killed")
        self.assertEqual(output, "identical\n")
