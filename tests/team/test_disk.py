"""Long tests of a coordinator's disk: a million steps, a group that compresses, and a disk that stays full.

COORDINATOR, WORKER and CLIENT name the binaries (default: MUSTER). STEPS and MEMBERS size the long run.
The full disk is a tmpfs, so the runner starts this suite in a private mount namespace.
"""

import contextlib
import filecmp
import functools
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

from local_cluster import Cluster, ClusterError, private_environment, wait_until

MUSTER = os.environ.get("MUSTER")
COORDINATOR, WORKER, CLIENT = (os.environ.get(role, MUSTER) for role in ("COORDINATOR", "WORKER", "CLIENT"))
JOB = """
model = { family = "mlp", hidden = [2] }
data.source = "data.csv"
train = { steps = 1, global_batch_size = 4, logical_shards = 1 }
schedule.kind = "cosine"
workers = { max = 1, device = "cpu" }
"""

wait_for = functools.partial(wait_until, timeout_s=300)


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
        rows = [f"{index % 7},{index % 11},{index % 3}\n" for index in range(500)]
        (self.folder / "data.csv").write_text("".join(rows))
        (self.folder / "job.toml").write_text(JOB)

    def start_cluster(self, size, flags=("--compress-from-mib=1", "--gather-ms=0")):
        self.flags = flags
        self.addresses = {member: free_address() for member in range(1, size + 1)}
        self.cluster = Cluster([CLIENT], private_environment(self.folder), cwd=self.folder, timeout_s=None)
        self.addCleanup(self.cluster.close)
        for member in self.addresses:
            self.start_member(member)
        self.cluster.start_worker("worker", "--devices=1", muster=[WORKER])

    def start_member(self, member):
        arguments = [self.folder / str(member), "--checkpoints=checkpoints", *self.flags]
        self.members[member] = self.cluster.start_member(member, self.addresses, *arguments, muster=[COORDINATOR])

    def kill(self, member):
        self.members[member].process.kill()
        self.members[member].process.wait()

    def submit(self, name, steps):
        self.cluster.run("submit", "job.toml", f"--set=name={name}", f"--set=train.steps={steps}")

    def show(self, name):
        return json.loads(self.cluster.run("show", name, "--json"))

    def has_logged(self, member, text):
        return text in self.cluster.log(f"coordinator-{member}")

    def has_curves(self, name):
        try:
            with urllib.request.urlopen(f"{self.members[1].dashboard.rstrip('/')}/api/jobs/{name}/curves") as reply:
                return b"loss" in reply.read()
        except urllib.error.HTTPError:
            return False

    def assert_every_step(self, name, steps):
        count = 0
        for line in self.cluster.spawn("logs", name, "--events").stdout:
            event = json.loads(line)
            if event["event"] == "step":
                count += 1
                self.assertEqual(event["step"], count)
        self.assertEqual(count, steps)

    def mount_small_disk(self, name, size="400m"):
        disk = self.folder / str(name)
        disk.mkdir(exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "disk", disk], check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", disk])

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
        waiter = self.cluster.spawn("wait", "long", "--timeout=300")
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
        self.assertIn(f"verified up to step {steps}:", self.cluster.run("ledger", "long", "--verify"))
        self.assert_every_step("long", steps)
        self.assertEqual(self.cluster.run("metrics", "long").count("\n"), steps + 1)
        print(self.cluster.run("replay", "long", "--step=100", "--from-start"))
        print(self.cluster.run("diff", "long", "long", "--no-replay"))
        self.cluster.run("coordinator", "backup", "backup")
        with open(self.folder / "long.jsonl", "wb") as events:
            self.cluster.run("logs", "long", "--events", stdout=events.fileno())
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
        self.cluster.run("wait", "long")
        self.assert_every_step("long", 40_000)
        self.start_member(3)
        wait_for((self.folder / "3/events/long.compressed/tail").exists)
        self.assertTrue(self.has_logged(3, "receiving a snapshot"))
        wait_for((self.folder / "3/events/long.compressed/00000000").exists)
        for block in (self.folder / "3/events/long.compressed").glob("0000000?"):
            self.assertTrue(filecmp.cmp(block, self.folder / "1/events/long.compressed" / block.name, shallow=False))
        expected = self.cluster.run("metrics", "long")
        for address in self.addresses.values():
            command = ["metrics", "long", "--stale", "--coordinator", address]
            wait_for(lambda command=command: self.cluster.run(*command) == expected)

    def test_disk_that_stays_full_loses_no_step(self):
        self.mount_small_disk(1)
        self.start_cluster(size=1)
        self.submit("long", 100_000_000)
        wait_for(lambda: self.show("long")["step"] > 0)
        wait_for(lambda: self.has_curves("long"))
        with self.full_disk(1):
            self.assertRaises(ClusterError, self.submit, "new", 1)
            self.cluster.run("cancel", "long")
            wait_for(lambda: self.show("long")["state"] == "cancelled")
            self.assert_every_step("long", self.show("long")["step"])
            self.cluster.run("rm", "long", "--yes")
            wait_for(lambda: not os.listdir(self.folder / "1/events"))
        self.submit("new", 10)
        self.cluster.run("wait", "new")
        wait_for(lambda: self.has_curves("new"))

    def test_curves_return_after_a_failed_write(self):
        self.start_cluster(size=1)
        self.kill(1)
        self.mount_small_disk("1/history", size="16m")
        self.start_member(1)
        self.submit("first", 10)
        wait_for(lambda: self.has_curves("first"))
        self.submit("long", 3000)
        self.cluster.run("wait", "long")
        with tempfile.TemporaryFile(dir=self.folder / "1/history", buffering=0) as filler:
            filler.write(bytes(16 << 20))
            self.has_curves("long")
            wait_for(lambda: self.has_logged(1, "No space left on device"))
        self.submit("new", 10)
        wait_for(lambda: self.has_curves("new") and self.has_curves("long"))

    def test_leader_with_a_full_disk_hands_over(self):
        def leader():
            return json.loads(self.cluster.run("coordinator", "status", "--json"))["leader"]

        for member in (1, 2, 3):
            self.mount_small_disk(member)
        self.start_cluster(size=3)
        self.submit("first", 10)
        self.cluster.run("wait", "first")
        with self.full_disk(first := leader()):
            wait_for(lambda: self.has_logged(first, "no longer the leader"))
            self.submit("second", 100)
            self.cluster.run("wait", "second")
