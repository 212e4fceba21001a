"""Long tests of a coordinator's disk: a million steps, a group that compresses, and a disk that stays full.

COORDINATOR, WORKER and CLIENT name the binaries (default: MUSTER). STEPS and MEMBERS size the long run.
The full disk is a tmpfs, so the runner starts this suite in a private mount namespace.
"""

import contextlib
import filecmp
import json
import os
import socket
import subprocess
import tempfile
import threading
import time
import unittest
import urllib.error
import urllib.request
from pathlib import Path

MUSTER = os.environ.get("MUSTER")
COORDINATOR, WORKER, CLIENT = (os.environ.get(role, MUSTER) for role in ("COORDINATOR", "WORKER", "CLIENT"))
JOB = """
model = { family = "mlp", hidden = [2] }
data.source = "data.csv"
train = { steps = 1, global_batch_size = 4, logical_shards = 1 }
schedule.kind = "cosine"
workers = { max = 1, device = "cpu" }
"""


def wait_for(condition, timeout_s=300):
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)


def allocated_bytes(folder):
    # `du` reports an error for a file that vanishes meanwhile.
    output = subprocess.run(["du", "-sB1", folder], capture_output=True, check=False).stdout
    return int(output.split()[0])


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


class DiskTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        self.members = {}
        self.dashboards = {}
        rows = [f"{index % 7},{index % 11},{index % 3}\n" for index in range(500)]
        (self.folder / "data.csv").write_text("".join(rows))
        (self.folder / "job.toml").write_text(JOB)

    def start_cluster(self, size, flags=("--compress-from-mib=1", "--gather-ms=0")):
        self.flags = flags
        self.addresses = {member: free_address() for member in range(1, size + 1)}
        addresses = ",".join(self.addresses.values())
        own = {"MUSTER_COORDINATOR": addresses, "MUSTER_STATE": self.folder / "state", "XDG_CONFIG_HOME": self.folder}
        self.options = {"cwd": self.folder, "env": {**os.environ, **own}}
        for member in self.addresses:
            self.start_member(member)
        self.spawn("worker", WORKER, "worker", "--join", addresses, "--devices=1")

    def start_member(self, member):
        peers = ",".join(f"{number}={address}" for number, address in self.addresses.items())
        arguments = [f"--id={member}", f"--data={member}", f"--peers={peers}", "--checkpoints=checkpoints"]
        arguments += ["--ready-json", "--detect-ms=10000", *self.flags]
        self.members[member] = self.spawn(member, COORDINATOR, "coordinator", *arguments)
        self.dashboards[member] = json.loads(self.members[member].stdout.readline())["dashboard"]

    def spawn(self, name, *command):
        with open(self.folder / f"{name}.log", "a") as log:
            process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, **self.options)
        self.addCleanup(process.communicate)
        self.addCleanup(process.terminate)
        return process

    def kill(self, member):
        self.members[member].kill()
        self.members[member].wait()

    def muster(self, *arguments):
        return subprocess.check_output([CLIENT, *arguments], **self.options)

    def submit(self, name, steps):
        self.muster("submit", "job.toml", f"--set=name={name}", f"--set=train.steps={steps}")

    def show(self, name):
        return json.loads(self.muster("show", name, "--json"))

    def has_logged(self, member, text):
        return text in (self.folder / f"{member}.log").read_text()

    def has_curves(self, name):
        try:
            with urllib.request.urlopen(f"{self.dashboards[1].rstrip('/')}/api/jobs/{name}/curves") as reply:
                return b"loss" in reply.read()
        except urllib.error.HTTPError:
            return False

    def assert_every_step(self, name, steps):
        count = 0
        for line in self.spawn("logs", CLIENT, "logs", name, "--events").stdout:
            event = json.loads(line)
            if event["event"] == "step":
                count += 1
                self.assertEqual(event["step"], count)
        self.assertEqual(count, steps)

    def mount_small_disk(self, name, size="400m"):
        disk = self.folder / str(name)
        disk.mkdir(exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "disk", disk], check=True)
        self.addCleanup(subprocess.run, ["umount", disk])

    @contextlib.contextmanager
    def full_disk(self, member):
        """Takes all free space of a member's disk, every 10 ms."""
        stop = threading.Event()

        def fill():
            with tempfile.TemporaryFile(dir=self.folder / str(member), buffering=0) as file:
                while not stop.is_set():
                    try:
                        file.write(bytes(1 << 16))
                    except OSError:
                        stop.wait(0.01)

        filler = threading.Thread(target=fill)
        filler.start()
        try:
            wait_for(lambda: self.has_logged(member, "records no steps"))
            yield
        finally:
            stop.set()
            filler.join()

    def test_million_steps_take_under_100_mb(self):
        steps = int(os.environ.get("STEPS", "1000000"))
        self.start_cluster(size=int(os.environ.get("MEMBERS", "3")), flags=())
        self.submit("long", steps)
        waiter = self.spawn("wait", CLIENT, "wait", "long", "--timeout=300")
        peaks = {self.folder / str(member): 0 for member in self.members}
        while waiter.poll() is None:
            time.sleep(1)
            # The metrics store grows only while someone looks at the curves.
            self.has_curves("long")
            peaks = {data: max(peak, allocated_bytes(data)) for data, peak in peaks.items()}
        self.assertEqual(waiter.returncode, 0)
        self.assertTrue(self.has_curves("long"))
        for data, peak in peaks.items():
            sizes = {part.name: allocated_bytes(part) for part in data.iterdir()}
            print(f"{steps} steps: peak {peak} bytes, finally {sum(sizes.values())}: {sizes}", flush=True)
        self.assertIn(f"verified up to step {steps}:", self.muster("ledger", "long", "--verify").decode())
        self.assert_every_step("long", steps)
        self.assertEqual(self.muster("metrics", "long").count(b"\n"), steps + 1)
        print(self.muster("replay", "long", "--step=100", "--from-start").decode())
        print(self.muster("diff", "long", "long", "--no-replay").decode())
        self.muster("coordinator", "backup", "backup")
        with open(self.folder / "long.jsonl", "wb") as events:
            subprocess.run([CLIENT, "logs", "long", "--events"], stdout=events, check=True, **self.options)
        self.assertTrue(filecmp.cmp(events.name, self.folder / "backup/events/long.jsonl", shallow=False))
        self.assertLess(max(peaks.values()), 100e6)

    def test_killed_members_catch_up_with_the_same_events(self):
        self.start_cluster(size=3)
        self.kill(3)
        self.submit("long", 40_000)
        for member, block in [(1, 0), (2, 5), (1, 10)]:
            wait_for((self.folder / f"{member}/events/long.compressed/{block:08}").exists)
            self.kill(member)
            self.start_member(member)
        self.muster("wait", "long")
        self.assert_every_step("long", 40_000)
        self.start_member(3)
        wait_for((self.folder / "3/events/long.compressed/tail").exists)
        self.assertTrue(self.has_logged(3, "receiving a snapshot"))
        wait_for((self.folder / "3/events/long.compressed/00000000").exists)
        for block in (self.folder / "3/events/long.compressed").glob("0000000?"):
            self.assertTrue(filecmp.cmp(block, self.folder / "1/events/long.compressed" / block.name, shallow=False))
        expected = self.muster("metrics", "long")
        for address in self.addresses.values():
            command = ["metrics", "long", "--stale", "--coordinator", address]
            wait_for(lambda command=command: self.muster(*command) == expected)

    def test_disk_that_stays_full_loses_no_step(self):
        self.mount_small_disk(1)
        self.start_cluster(size=1)
        self.submit("long", 100_000_000)
        wait_for(lambda: self.show("long")["step"] > 0)
        wait_for(lambda: self.has_curves("long"))
        with self.full_disk(1):
            self.assertRaises(subprocess.CalledProcessError, self.submit, "new", 1)
            self.muster("cancel", "long")
            wait_for(lambda: self.show("long")["state"] == "cancelled")
            self.assert_every_step("long", self.show("long")["step"])
            self.muster("rm", "long", "--yes")
            wait_for(lambda: not os.listdir(self.folder / "1/events"))
        self.submit("new", 10)
        self.muster("wait", "new")
        wait_for(lambda: self.has_curves("new"))

    def test_curves_return_after_a_failed_write(self):
        self.start_cluster(size=1)
        self.kill(1)
        self.mount_small_disk("1/history", size="16m")
        self.start_member(1)
        self.submit("first", 10)
        wait_for(lambda: self.has_curves("first"))
        self.submit("long", 3000)
        self.muster("wait", "long")
        with tempfile.TemporaryFile(dir=self.folder / "1/history", buffering=0) as filler:
            filler.write(bytes(16 << 20))
            self.has_curves("long")
            wait_for(lambda: self.has_logged(1, "No space left on device"))
        self.submit("new", 10)
        wait_for(lambda: self.has_curves("new") and self.has_curves("long"))

    def test_leader_with_a_full_disk_hands_over(self):
        def leader():
            return json.loads(self.muster("coordinator", "status", "--json"))["leader"]

        for member in (1, 2, 3):
            self.mount_small_disk(member)
        self.start_cluster(size=3)
        self.submit("first", 10)
        self.muster("wait", "first")
        with self.full_disk(first := leader()):
            wait_for(lambda: self.has_logged(first, "no longer the leader"))
            self.submit("second", 100)
            self.muster("wait", "second")
