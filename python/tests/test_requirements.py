"""Tests of ``program.requirements``. The packages are wheels that the tests write, so uv needs no index."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from launcher import TIMEOUT_S, LauncherTest, with_default_detect
from local_cluster import wait_until

TESTS = Path(__file__).resolve().parent

# A build backend for the package `mine`. The tests also write their wheels with it.
BACKEND = """
import os, time, zipfile

def write_wheel(folder, name, version, files, requires=()):
    info = f"{name}-{version}.dist-info"
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    files[f"{info}/METADATA"] = "\\n".join(metadata + [f"Requires-Dist: {other}" for other in requires])
    files[f"{info}/WHEEL"] = "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n"
    files[f"{info}/RECORD"] = "".join(f"{path},,\\n" for path in [*files, f"{info}/RECORD"])
    os.makedirs(folder, exist_ok=True)
    with zipfile.ZipFile(f"{folder}/{name}-{version}-py3-none-any.whl", "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)
    return os.path.basename(wheel.filename)

def build_editable(folder, *_):
    if "PID_FILE" in os.environ:
        with open(os.environ["PID_FILE"], "w") as file:
            file.write(f"{os.getpid()} {os.getppid()}\\n")
        time.sleep(600)
    return write_wheel(folder, "mine", "1", {"mine.pth": os.getcwd()})
"""
PACKAGE = """
project = { name = "mine", version = "1" }
build-system = { requires = [], build-backend = "backend", backend-path = ["."] }
"""
PROJECT = """
project = { name = "project", version = "1", dependencies = ["tiny", "mine"] }
tool.uv = { no-index = true, find-links = ["wheels"], sources.mine.path = "mine" }
"""
# Importing `muster` would need torch.
MAIN = """
import importlib.metadata, importlib.util, os, sys, mine, tiny
assert importlib.util.find_spec("muster").origin.startswith(sys.prefix) and sys.prefix == os.environ["VIRTUAL_ENV"]
print("values", tiny.VALUE, mine.VALUE, sorted(package.name for package in importlib.metadata.distributions()))
"""


def write_wheel(*arguments):
    backend = {}
    exec(BACKEND, backend)
    backend["write_wheel"](*arguments)


class RequirementsTest(LauncherTest):
    def setUp(self):
        self.root = self.folder()
        self.project = self.root / "project"
        (self.project / "mine").mkdir(parents=True)
        self.write({"main.py": MAIN, "mine/backend.py": BACKEND, "mine/pyproject.toml": PACKAGE})
        self.write({"mine/mine.py": "VALUE = 'a'"})
        write_wheel(self.project / "wheels", "tiny", "1", {"tiny.py": "VALUE = 1"}, ["muster-train"])
        write_wheel(self.project / "wheels", "muster_train", "9", {"muster/__init__.py": "1 / 0"})
        environment = {
            **{name: value for name, value in os.environ.items() if name != "PYTHONPATH"},
            "MUSTER_STATE": f"{self.root}/state",
            "MUSTER_CACHE": f"{self.root}/cache",
            "XDG_CONFIG_HOME": f"{self.root}/config",
            "UV_CACHE_DIR": f"{self.root}/uv",
            "UV_OFFLINE": "1",
            "UV_PYTHON": sys.executable,
        }
        self.cluster = self.create_cluster(environment, cwd=self.project)

    def write(self, files):
        for name, text in files.items():
            (self.project / name).write_text(text)

    def muster(self, *arguments, code=0):
        return self.cluster.run(*with_default_detect(*arguments), code=code, stderr=subprocess.STDOUT)

    def start_coordinator(self):
        self.cluster.start_coordinator(self.root / "data", "--gather-ms=0")

    def start_worker(self, number, **variables):
        """Start a worker that has an address and a cache of its own."""
        cache = f"{self.root}/cache{number}"
        return self.cluster.start_worker(f"w{number}", f"--host=127.0.0.{number}", MUSTER_CACHE=cache, **variables)

    def submit(self, requirements, code="import tiny", max_ranks=1):
        job = f"name = 'job'\nworkers = {{ min = 1, max = {max_ranks} }}\nprogram.requirements = 'r.txt'\n"
        job += "program.restarts = 20\n"
        job += f"program.command = {json.dumps(['python', '-uc', code])}"
        self.write({"job.toml": job, "r.txt": f"--no-index\n{requirements}"})
        return self.muster("submit", "job.toml")

    def test_environment_is_built_once_and_again_when_an_input_changes(self):
        self.write({"r.txt": "--no-index\n-f wheels\n-r base.txt\n./mine", "base.txt": "tiny==1\nmuster-train"})
        command = ["run", "--nproc=2", "--requirements=r.txt", "main.py"]
        output = self.muster(*command)
        self.assertEqual(output.count("+ tiny==1"), 1, output)
        self.assertEqual(output.count("values 1 a ['mine', 'tiny']"), 2, output)
        self.assertNotIn("does not pin", output)

        self.write({"mine/mine.py": "VALUE = 'edited'"})
        output = self.muster(*command)
        self.assertIn("values 1 edited", output)
        self.assertNotIn("installing", output)

        write_wheel(self.project / "wheels", "tiny", "1", {"tiny.py": "VALUE = 2"})
        self.assertIn("values 2 edited", self.muster(*command))

    def test_uv_project_is_installed_with_or_without_a_lock_file(self):
        self.write({"mine/main.py": "import sys; sys.path.pop(0); import mine; print('value', mine.VALUE)"})
        output = self.muster("run", "--requirements=mine", "mine/main.py")
        self.assertIn("has no uv.lock", output)
        self.assertIn("value a", output)
        self.assertFalse((self.project / "mine/uv.lock").exists())

        self.write({"pyproject.toml": PROJECT})
        subprocess.run(["uv", "lock"], cwd=self.project, env=self.cluster.environment, check=True, timeout=TIMEOUT_S)
        write_wheel(self.project / "wheels", "tiny", "2", {"tiny.py": "VALUE = 2"})
        self.assertIn("values 1 a ['mine', 'tiny']", self.muster("run", "--requirements=pyproject.toml", "main.py"))

    @pytest.mark.full
    def test_muster_run_trains_with_the_embedded_package(self):
        import torch

        files = {"host.pth": str(Path(torch.__file__).parents[1])}
        write_wheel(self.project / "wheels", "host", "1", files)
        self.write({"r.txt": "wheels/host-1-py3-none-any.whl"})
        shutil.copy(TESTS / "faulty_loop.py", self.project)
        output = self.muster("run", "--nproc=2", "--shards=4", "--requirements=r.txt", "--json", "faulty_loop.py")
        self.assertIn('"state":"completed"', output)

    def test_failures_name_their_cause_and_are_not_cached(self):
        self.start_coordinator()
        self.start_worker(1, UV_FIND_LINKS=f"{self.root}/later")
        self.assertIn("gone.txt: No such file", self.muster("run", "--requirements=gone.txt", "main.py", code=2))
        (self.root / "later").mkdir()
        self.assertIn("does not pin tiny", self.submit("tiny"))
        self.assertRegex(self.muster("wait", "job", code=1), "rank 0 on w1: .*uv exited.*tiny was not found")
        self.assertIn("No solution found", self.muster("logs", "job"))
        write_wheel(self.root / "later", "tiny", "1", {"tiny.py": ""})
        self.submit("tiny")
        self.assertIn("completed", self.muster("wait", "job"))

    def test_job_survives_a_failed_installation_after_losing_its_machine(self):
        self.start_coordinator()
        write_wheel(self.root / "index", "tiny", "1", {"tiny.py": ""})
        first = self.start_worker(1, UV_FIND_LINKS=f"{self.root}/index")
        self.submit("tiny", "import os, time, tiny; print('started'); time.sleep(int(os.getenv('SLEEP_S', 600)))")
        wait_until(lambda: "] started" in self.muster("logs", "job"))
        first.terminate()
        first.wait(TIMEOUT_S)
        (self.root / "later").mkdir()
        self.start_worker(2, UV_FIND_LINKS=f"{self.root}/later", SLEEP_S="0")
        wait_until(lambda: "No solution found" in self.muster("logs", "job"))
        write_wheel(self.root / "later", "tiny", "1", {"tiny.py": ""})
        self.assertIn("completed", self.muster("wait", "job"))

    def test_worker_without_uv_says_how_to_install_it(self):
        self.start_coordinator()
        self.start_worker(1, PATH=str(self.root))
        self.submit("tiny")
        self.assertRegex(self.muster("wait", "job", code=1), r"pip install uv.*\(worker w1\)")

    def test_cancel_ends_uv_and_its_build(self):
        pid_file = self.root / "pids"
        self.start_coordinator()
        self.start_worker(1, PID_FILE=str(pid_file))
        self.submit("./mine")
        wait_until(lambda: pid_file.exists() and pid_file.read_text().endswith("\n"))
        wait_until(lambda: "Building mine" in self.muster("logs", "job"))
        self.muster("cancel", "job")
        wait_until(lambda: not any(Path("/proc", pid).exists() for pid in pid_file.read_text().split()))
        self.assertIn("cancelled", self.muster("show", "job"))

    def test_machine_that_resolves_other_versions_does_not_join(self):
        self.start_coordinator()
        for number in [1, 2]:
            write_wheel(self.root / f"index{number}", "tiny", str(number), {"tiny.py": f"VALUE = {number}"})
        self.start_worker(1, UV_FIND_LINKS=f"{self.root}/index1")
        self.submit("tiny", "import time, tiny; print('value', tiny.VALUE); time.sleep(600)", max_ranks=2)
        wait_until(lambda: "value 1" in self.muster("logs", "job"))
        # A late joiner installs the submitted version of this file.
        self.write({"r.txt": "--no-index\nedited"})
        self.start_worker(2, UV_FIND_LINKS=f"{self.root}/index2")
        wait_until(lambda: self.muster("logs", "job").count("value") > 1)
        logs = self.muster("logs", "job")
        self.assertRegex(logs, "on w2.*its environment has tiny-2, but that of rank 0 has tiny-1")
        self.assertNotIn("value 2", logs)
        self.muster("cancel", "job")
