"""Compares what a program sees under ``muster run`` and under ``python``, with and without preloading."""

import json
import os
import subprocess
import sys

from launcher import LauncherTest

# The module `torch` is an empty stand-in, which makes Muster preload.
PROBE = """
import inspect, json, os, sys
import torch

def report():
    main = sys.modules["__main__"]
    seen = {
        "file": getattr(main, "__file__", None),
        "package": main.__package__,
        "spec": main.__spec__ and [main.__spec__.name, main.__spec__.origin],
        "loader": [type(main.__loader__).__name__, getattr(main.__loader__, "path", None)],
        "names": sorted(name for name in vars(main) if name.startswith("__")),
        "argv": sys.argv,
        "orig_argv": getattr(sys, "orig_argv", None),
        "path": sys.path,
        "folder": os.getcwd(),
        "code_file": inspect.currentframe().f_code.co_filename,
        "is_main": vars(main) is globals(),
    }
    with open(os.environ["SEEN"], "w") as file:
        json.dump(seen, file)

report()
"""

CYCLE = """
import os

class Cycle:
    def __del__(self, write=os.write):
        write(1, b"finalized\\n")

cycle = Cycle()
cycle.itself = cycle
"""


class LikePythonTest(LauncherTest):
    def setUp(self):
        self.project = self.folder().resolve()
        self.library = self.folder(torch="").resolve()
        for name in ("train.py", "scripts/train.py", "package/tool.py", "package/__main__.py"):
            self.write(name, PROBE)
        self.write("package/__init__.py", "")

    def write(self, name, text):
        path = self.project / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return path

    def compare(self, *command, **variables):
        seen = self.library / "seen.json"
        variables = {"SEEN": str(seen), "PYTHONPATH": str(self.library), **variables}
        subprocess.run(command, cwd=self.project, env=os.environ | variables, check=True)
        expected = json.loads(seen.read_text())
        for options in ([], ["--preload=torch"], ["--tee=3"]):
            with self.subTest(command=command, options=options):
                seen.unlink()
                launcher = self.launch(self.project, *options, command=command, **variables)
                self.assertEqual(launcher.wait(), 0, launcher.read())
                self.assertEqual(json.loads(seen.read_text()), expected)

    def test_script(self):
        self.compare(sys.executable, "train.py", "--lr", "0.1")
        self.compare(sys.executable, "-u", "./scripts/../scripts/train.py")

    def test_script_without_its_folder_in_the_search_path(self):
        self.compare(sys.executable, "scripts/train.py", PYTHONSAFEPATH="1")

    def test_module(self):
        self.compare(sys.executable, "-m", "package.tool", "argument")
        self.compare(sys.executable, "-m", "package")

    def test_code_in_the_command(self):
        self.compare(sys.executable, "-c", PROBE, "argument")

    def test_symbolic_link(self):
        (self.project / "link.py").symlink_to("scripts/train.py")
        self.compare(sys.executable, "link.py")

    def test_console_script(self):
        self.write("bin/tool", f"#!{sys.executable}\n{PROBE}").chmod(0o755)
        self.compare("tool", "argument", PATH=f"{self.project / 'bin'}:{os.environ['PATH']}")

    def test_cycles_of_a_preloaded_module_are_finalized_at_exit(self):
        (self.library / "torch.py").write_text(CYCLE)
        self.write("train.py", "import torch")
        command = (sys.executable, "train.py")
        launcher = self.launch(self.project, "--preload=torch", command=command, PYTHONPATH=str(self.library))
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertIn("finalized", launcher.read())

    def test_traceback_has_only_the_frames_of_the_script(self):
        self.write("train.py", "import torch\nraise ValueError('own')")
        launcher = self.launch(self.project, command=(sys.executable, "train.py"), PYTHONPATH=str(self.library))
        self.assertEqual(launcher.wait(), 1, launcher.read())
        frames = [line.split("File ")[1] for line in launcher.read().splitlines() if 'File "' in line]
        self.assertEqual(set(frames), {f'"{self.project}/train.py", line 2, in <module>'})
