"""Tests of ``muster.client`` against a local cluster. They need neither PyTorch nor NumPy."""

import contextlib
import dataclasses
import json
import os
import pickle
import re
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from unittest import mock

from launch_plans import plan_variables
from launcher import MUSTER
from local_cluster import Cluster, wait_until
from muster.client import (
    BinaryNotFoundError,
    Client,
    ClusterUnreachableError,
    InvalidRequestError,
    Job,
    JobFailedError,
    JobNotFoundError,
    MusterError,
    WaitTimeoutError,
)

PACKAGE = Path(__file__).resolve().parents[1]
DIGITS = PACKAGE.parent / "examples/digits/job.toml"
TIMEOUT_S = 60


def run_python(source, *options, **variables):
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE), **variables}
    command = [sys.executable, *options, "-c", source]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert run.returncode == 0, run.stderr
    return run.stdout.split()


def children():
    """Return the ids of this process's children, including those that were not reaped."""
    found = set()
    for file in Path("/proc/self/task").glob("*/children"):
        with contextlib.suppress(OSError):
            found.update(file.read_text().split())
    return found


def is_any_thread_waiting():
    """Whether a thread has started a command and is waiting for its output."""
    return any(frame.f_code.co_name == "select" for frame in sys._current_frames().values())


class ImportTest(unittest.TestCase):
    def test_client_does_not_import_an_installed_torch(self):
        source = "import sys, muster.client\nprint('torch' in sys.modules, 'numpy' in sys.modules)"
        self.assertEqual(run_python(source), ["False", "False"])

    def test_only_a_training_program_imports_torch_at_once(self):
        # This stand-in reports the import without the seconds that PyTorch needs.
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "torch.py").write_text("print('torch')\nraise SystemExit")
            path = f"{folder}:{PACKAGE}"
            for source, variables, expected in [
                ("import muster", {}, ["torch"]),
                ("from muster.client import Client", {}, []),
                ("import muster.client", plan_variables(job="job"), ["torch"]),
                ("import muster.client; print('client'); muster.Run", {}, ["client", "torch"]),
            ]:
                with self.subTest(source):
                    self.assertEqual(run_python(source, "-S", PYTHONPATH=path, **variables), expected)

    def test_wheel_has_no_dependencies(self):
        self.assertNotRegex((PACKAGE / "pyproject.toml").read_text(), r'(?m)^dependencies\b|"dependencies"')


class BinaryTest(unittest.TestCase):
    def test_search_order_and_missing_binary(self):
        with tempfile.TemporaryDirectory() as folder:
            explicit, scripts, path = binaries = [Path(folder, name, "muster") for name in ("a", "scripts", "path")]
            for binary in binaries:
                binary.parent.mkdir()
                binary.write_text(f"#!/bin/sh\necho 'error: {binary}' >&2\nexit 1\n")
                binary.chmod(0o755)
            with (
                mock.patch("sysconfig.get_path", return_value=str(scripts.parent)),
                mock.patch.dict(os.environ, PATH=str(path.parent)),
            ):
                for argument, expected in [(explicit, explicit), (None, scripts), (None, path)]:
                    with self.assertRaisesRegex(MusterError, f"^{re.escape(str(expected))}$"):
                        Client(binary=argument).cancel("job")
                    expected.unlink()
                with self.assertRaisesRegex(BinaryNotFoundError, "install the muster-train wheel"):
                    Client()
                with self.assertRaisesRegex(BinaryNotFoundError, "is not an executable file"):
                    Client(binary=explicit)


class ClusterTest(unittest.TestCase):
    """Starts one cluster for all tests of a subclass."""

    num_coordinators = 1

    @classmethod
    def setUpClass(cls):
        folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        cls.addClassCleanup(folder.cleanup)
        cls.folder = Path(folder.name)
        cls.env = {name: str(cls.folder / name) for name in ("MUSTER_STATE", "MUSTER_CACHE", "XDG_CONFIG_HOME")}
        cls.cluster = Cluster([MUSTER], os.environ | cls.env)
        cls.addClassCleanup(cls.cluster.close)
        cls.coordinators = cls.cluster.up("--threads=1", f"--coordinators={cls.num_coordinators}")
        cls.addresses = [member["addr"] for member in cls.coordinators]
        cls.client = Client(cls.addresses, binary=MUSTER, connect_timeout=TIMEOUT_S, env=cls.env)
        cls.job_file = cls.folder / "code/job.toml"
        cls.job_file.parent.mkdir()
        cls.job_file.write_text('program.command = ["true"]\nprogram.restarts = 0\nworkers.max = 1\n')

    def submit(self, name, script="true", *arguments, **options):
        """Submit a shell script. It is cancelled when the test ends, to free the only rank slot."""
        overrides = {"program.command": ["sh", "-c", script, "sh", *arguments]}
        job = self.client.submit(self.job_file, name=name, overrides=overrides, **options)
        self.addCleanup(self.cancel_if_running, job)
        return job

    def cancel_if_running(self, job):
        with contextlib.suppress(InvalidRequestError):
            self.client.cancel(job)

    def submit_gated(self, name, **options):
        """Submit a job that prints a line, waits for the returned file to exist, and prints another."""
        gate = self.folder / f"{name}.gate"
        script = 'echo before; until [ -e "$1" ]; do sleep 0.05; done; echo after'
        return self.submit(name, script, gate, **options), gate

    def wait_for_state(self, job, state):
        wait_until(lambda: self.client.status(job).state == state)

    def output(self, job, **options):
        """Return the program's output, without the rank's own messages."""
        return [line.text for line in self.client.logs(job, **options) if " muster_" not in line.text]


class ClientTest(ClusterTest):
    def test_trains_a_model_without_torch(self):
        # `-S` hides all installed packages.
        source = f"""
import importlib.util, muster
from muster import client
assert not importlib.util.find_spec("torch") and not importlib.util.find_spec("numpy")
cluster = client.Client({self.addresses!r}, binary={MUSTER!r})
overrides = {{"train": {{"steps": 3}}, "model.channels": (2, 2), "model.hidden": 8, "schedule.warmup_steps": 1,
             "optimizer.learning_rate": 1e-05, "workers.max": 1, "workers.encrypt": False}}
job = cluster.submit({str(DIGITS)!r}, overrides=overrides)
result = cluster.wait(job, {TIMEOUT_S})
again = cluster.submit({str(DIGITS)!r}, overrides=overrides)
print(job.name, result.state, result.step, again.jobs[0].status, result.metrics["accuracy"], result.checkpoint)
try:
    muster.Run
except ModuleNotFoundError as error:
    print(error.name)
"""
        *summary, accuracy, checkpoint, missing = run_python(source, "-S", **self.env)
        self.assertEqual((summary, missing), (["digits", "completed", "3", "already_finished"], "torch"))
        self.assertTrue(0 <= float(accuracy) <= 1)
        self.assertTrue(Path(checkpoint).is_dir())
        status = self.client.status("digits")
        self.assertEqual((status.name, status.state, status.step, status.total_steps), ("digits", "completed", 3, 3))

    def test_text_reaches_the_program_unchanged(self):
        texts = ["--fresh", "$(id) `id`; *", "a,b]", "'\"\\", "é😀\u2028\x7f\t.", "{index}", "7"]
        job = self.submit("text", r'printf "%s\n" "$@"', *texts)
        self.assertEqual(job.jobs, (Job("text", "queued", 0),))
        self.assertEqual(self.output(job, follow=True), texts)
        self.assertEqual(self.output(job, rank=0), texts)
        self.assertEqual(self.output(job, rank=1), [])
        with self.assertRaises(dataclasses.FrozenInstanceError):
            job.name = "other"

    def test_failed_job_raises_with_its_result(self):
        job = self.submit("broken", "exit 3")
        with self.assertRaisesRegex(JobFailedError, "^job broken: failed: .") as caught:
            self.client.wait(job, timedelta(days=365))
        result = self.client.wait("broken", check=False)
        self.assertEqual((result.state, result.exit_code, result.checkpoint), ("failed", 3, None))
        self.assertEqual(pickle.loads(pickle.dumps(caught.exception)).result, result)

    def test_wait_ignores_the_result_of_an_earlier_submission(self):
        job, gate = self.submit_gated("twice")
        self.client.cancel(job)
        self.assertEqual(self.client.wait(job, TIMEOUT_S, check=False).state, "cancelled")
        gate.touch()
        self.assertEqual(self.client.wait(self.submit_gated("twice")[0], TIMEOUT_S).state, "completed")

    def test_status_does_not_return_a_local_run_with_the_same_name(self):
        command = [MUSTER, "run", "--name=local", "--", "true"]
        subprocess.run(command, cwd=self.folder, env={**os.environ, **self.env}, capture_output=True, check=True)
        with self.assertRaises(JobNotFoundError):
            self.client.status("local")

    def test_local_run_of_this_project_does_not_hide_a_job_of_another(self):
        job, _ = self.submit_gated("namesake")
        previous = Path.cwd()
        with tempfile.TemporaryDirectory() as project:
            command = [MUSTER, "run", "--name=namesake", "--", "true"]
            subprocess.run(command, cwd=project, env={**os.environ, **self.env}, capture_output=True, check=True)
            os.chdir(project)
            try:
                self.assertIn(self.client.status(job).state, ("queued", "running"))
                self.client.cancel(job)
                self.assertEqual(self.client.wait(job, TIMEOUT_S, check=False).state, "cancelled")
            finally:
                os.chdir(previous)

    def test_timeout_and_ctrl_c_leave_the_job_running_and_no_child(self):
        before = children()
        job, _ = self.submit_gated("endless")
        with contextlib.closing(self.client.logs(job, follow=True)) as lines:
            self.assertIn("before", map(str, lines))
        with self.assertRaisesRegex(WaitTimeoutError, "job endless did not finish within 0.1 s"):
            self.client.wait(job, 0.1)

        def interrupt():
            wait_until(is_any_thread_waiting)
            os.kill(os.getpid(), signal.SIGINT)

        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        with ThreadPoolExecutor() as pool, self.assertRaises(KeyboardInterrupt):
            pool.submit(interrupt)
            self.client.wait(job, TIMEOUT_S)
        self.assertEqual(children() - before, set())
        self.assertEqual(self.client.status(job).state, "running")
        self.client.cancel(job)
        self.assertEqual(self.client.wait(job, TIMEOUT_S, check=False).state, "cancelled")

    def test_unknown_job(self):
        calls = [self.client.wait, self.client.status, self.client.cancel, self.output]
        for call in [*calls, lambda name: self.output(name, follow=True)]:
            with self.subTest(call), self.assertRaisesRegex(JobNotFoundError, '^no job named "nobody"'):
                call("nobody")
            with self.subTest(call), self.assertRaisesRegex(InvalidRequestError, 'name.* "--help"'):
                call("--help")

    def test_invalid_job(self):
        for options, message in [
            ({"labels": {"rack": "a,pool=x"}}, "contains a comma"),
            ({"overrides": {"program.comand": ["true"]}}, 'did you mean "command"'),
            ({"overrides": {"workers.max": "1,2"}}, "workers.max is the string"),
            ({"overrides": {"workers.max": None}}, "workers.max has the type NoneType"),
            ({"overrides": {"name=a": 1}}, "is not a key"),
            ({"name": "../up"}, "name"),
            ({"team": "a\0"}, "null byte"),
            ({"secrets": ["MUSTER_UNSET"]}, "--secret MUSTER_UNSET: this variable is not set"),
            ({"after": 7}, "7 is not a job"),
            ({"array": range(0)}, "expected ascending indices"),
            ({"array": range(9, 0, -1)}, "expected ascending indices"),
            ({"array": range(10**6)}, "has 1000000 jobs"),
            ({"priority": 10**6}, "priority"),
            ({"time_limit": timedelta(0)}, "time.limit"),
            ({"time_limit": "--hold"}, "time.limit"),
            ({"gpu_model": "H100"}, "gpu_model requires GPUs"),
            ({"array_limit": 2}, "needs an array"),
        ]:
            with self.subTest(options), self.assertRaisesRegex(InvalidRequestError, message):
                self.client.submit(self.job_file, **options)
        with self.assertRaisesRegex(InvalidRequestError, "--missing.toml"):
            self.client.submit("--missing.toml")

    def test_unreachable_cluster(self):
        # A port that is bound but not listening refuses connections.
        with socket.socket() as closed, ThreadPoolExecutor() as pool:
            closed.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{closed.getsockname()[1]}"
            client = Client(address, binary=MUSTER, connect_timeout=1, env=self.env)
            for call in [pool.submit(client.submit, self.job_file), pool.submit(client.wait, "job")]:
                with self.assertRaisesRegex(ClusterUnreachableError, address):
                    call.result()

    def test_warnings_are_logged(self):
        overrides = {"program.variables": ["API_TOKEN=0123456789abcdef"]}
        with self.assertLogs("muster.client", "WARNING") as logs:
            self.cancel_if_running(self.client.submit(self.job_file, name="warned", overrides=overrides))
        self.assertIn("API_TOKEN looks like a secret", logs.output[0])

    def test_queue_options(self):
        options = {"priority": -5, "time_limit": timedelta(hours=1.5), "team": "vision"}
        first = self.submit("first", hold=True, **options)
        second = self.submit("second", after=first, time_limit="2h")
        rescue = self.submit("rescue", after_failure=first.jobs)
        last = self.submit("last", after_any=["rescue", second])
        status = self.client.status(first)
        self.assertEqual(
            (status.state, status.held, status.priority, status.time_limit_s, status.team),
            ("queued", True, -5, 5400, "vision"),
        )
        self.assertIn("first", self.client.status(second).reason)
        self.client.release(first)
        states = [self.client.wait(job, TIMEOUT_S, check=False).state for job in (second, rescue, last)]
        self.assertEqual(states, ["completed", "cancelled", "completed"])

    def test_wait_survives_a_suspension(self):
        policy = self.folder / "policy.toml"
        policy.write_text('min_run_time = "0s"\n')
        self.cluster.run("policy", "set", policy)
        self.addCleanup(self.cluster.run, "policy", "clear")
        job, gate = self.submit_gated("low")
        wait_until(lambda: self.output(job) == ["before"])
        with ThreadPoolExecutor() as pool:
            result = pool.submit(self.client.wait, job, TIMEOUT_S)
            self.client.wait(self.submit("urgent", priority=9), TIMEOUT_S)
            gate.touch()
            self.assertEqual(result.result().state, "completed")
        self.assertIn('"event":"suspended"', self.cluster.run("logs", "low", "--events"))

    def test_placement_and_hold(self):
        job = self.submit("placed", labels={"rack": "r7"})
        wait_until(lambda: "rack=r7" in self.client.status(job).reason)
        self.client.hold(job)
        self.assertTrue(self.client.status(job).held)

    def test_array(self):
        overrides = {"program.command": ["echo", "{index}", "seed-{index}"], "program.restarts": "{index}"}
        array = self.client.submit(self.job_file, name="a-b", overrides=overrides, array=range(1, 4, 2), array_limit=1)
        self.assertEqual((array.name, [job.name for job in array.jobs]), ("a-b", ["a-b-1", "a-b-3"]))
        self.client.wait(self.submit("summary", after=array), TIMEOUT_S)
        self.assertEqual([self.client.status(job).array for job in array.jobs], ["a-b", "a-b"])
        wait_until(lambda: [self.output(job) for job in array.jobs] == [["1 seed-1"], ["3 seed-3"]])
        for reference in (array, array.name):
            with self.assertRaisesRegex(InvalidRequestError, "a-b is an array"):
                self.client.wait(reference)


class FailoverTest(ClusterTest):
    num_coordinators = 3

    def test_wait_survives_a_leader_change(self):
        job, gate = self.submit_gated("failover")
        self.wait_for_state(job, "running")
        leader = json.loads(self.cluster.run("coordinator", "status", "--json"))["leader"]
        with ThreadPoolExecutor() as pool:
            result = pool.submit(self.client.wait, job, TIMEOUT_S)
            wait_until(is_any_thread_waiting)
            self.assertEqual(self.client.status(job).state, "running")
            os.kill(next(member["pid"] for member in self.coordinators if member["id"] == leader), signal.SIGKILL)
            gate.touch()
            self.assertEqual(result.result().state, "completed")
