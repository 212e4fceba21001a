"""The base class of the tests of ``muster replay``."""

import json
import os
import subprocess
from pathlib import Path

from launcher import MUSTER, TIMEOUT_S, LauncherTest, with_default_detect
from warm_python import warm_python

TESTS = Path(__file__).resolve().parent


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


class ReplayCase(LauncherTest):
    def setUp(self):
        self.directory = self.folder(train=(TESTS / "replayed_loop.py").read_text())
        self.environment = os.environ | {
            "PYTHONPATH": f"{TESTS.parent}:{TESTS}",
            "MUSTER_STATE": str(self.directory / "state"),
        }

    def try_muster(self, *arguments, typed="", **variables):
        options = {"cwd": self.directory, "env": self.environment | variables, "timeout": 3 * TIMEOUT_S}
        command = [MUSTER, *with_default_detect(*arguments)]
        return subprocess.run(command, input=typed, capture_output=True, text=True, **options)

    def muster(self, *arguments, code=0, **options):
        result = self.try_muster(*arguments, **options)
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stdout if "--json" in arguments else result.stdout + result.stderr

    def train(self, *flags, script=("train.py",), code=0, python=None, **options):
        python = python or os.environ.get("PYTHON_EXEC") or warm_python()
        common = "--name=job", "--fresh", "--checkpoint-every=3"
        return self.muster("run", *common, *flags, "--", python, *script, json.dumps(options), code=code)

    def replay(self, step, *flags, **options):
        """Return the output of a replay, which must leave the job's state and outputs as they are."""
        before = contents(self.directory)
        output = self.muster("replay", "job", f"--step={step}", *flags, **options)
        self.assertEqual(contents(self.directory), before)
        return output

    def assert_exact(self, step, *flags):
        report = json.loads(self.replay(step, "--json", "--samples", *flags))
        self.assertEqual((report["difference"], report["last"]["step"]), (None, step))
        self.assertEqual(report["compared_by_digest"], step - report["from_step"])
        return report
