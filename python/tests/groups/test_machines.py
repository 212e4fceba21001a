"""Replica groups on machines with private disks, and under memory limits. These tests need root."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from faults import Faults
from group_support import VARIABLES, JobCluster, group_python
from launcher import TIMEOUT_S
from local_cluster import wait_until
from sharded_case import ShardedCase, script

# 137 million parameters, whose values, gradients and AdamW state take 2,080 MiB, besides PyTorch's own memory. On CPUs,
# the shadow copies and the heap's free blocks use up most of what sharding saves.
LARGE_MODEL = (512, 40)
LIMIT_BYTES = 2240 << 20


def ip(command):
    return subprocess.run(["ip", *command.split()], check=True, capture_output=True, text=True).stdout


@pytest.mark.full
class MachineTest(ShardedCase):
    def namespace(self, name):
        name = f"muster-groups-{os.getpid()}-{name}"
        try:
            ip(f"netns add {name}")
        except (OSError, subprocess.CalledProcessError):
            self.skipTest("cannot create a network namespace")
        self.addCleanup(ip, f"netns delete {name}")
        ip(f"-n {name} link set lo up")
        return name

    def start_machine(self, cluster, hub, number):
        """Start a worker with its own address, and with an empty disk in place of the cluster's."""
        name = self.namespace(number)
        ip(f"-n {hub} link add port{number} type veth peer name eth0 netns {name}")
        ip(f"-n {hub} link set port{number} master switch up")
        ip(f"-n {name} address add 10.9.0.{number}/24 dev eth0")
        ip(f"-n {name} link set eth0 up")
        mount = f'mount -t tmpfs none {cluster.folder}/disk && GLOO_SOCKET_IFNAME=eth0 exec "$@"'
        cluster.add_worker(f"m{number}", devices=2, prefix=["ip", "netns", "exec", name, "sh", "-c", mount, "sh"])
        return name

    def test_group_loses_a_machine_and_no_step(self):
        faults = Faults(folder := self.folder())
        hub = self.namespace("hub")
        ip(f"-n {hub} link add switch up type bridge")
        ip(f"-n {hub} address add 10.9.0.100/24 dev switch")
        cluster = JobCluster(self, folder, "10.9.0.100:4600", ["ip", "netns", "exec", hub], detect_ms=3000)
        first = self.start_machine(cluster, hub, 1)
        self.start_machine(cluster, hub, 2)
        cluster.submit([sys.executable, *script(folder)], groups=1, size=4)
        cluster.wait_until(lambda: faults.has_recovered(4), 3 * TIMEOUT_S)
        _, _, member = faults.trace()[-1]
        # The peers see no closed connections, as after a power failure.
        ip(f"-n {hub} link set port1 down")
        for pid in ip(f"netns pids {first}").split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        self.start_machine(cluster, hub, 3)
        cluster.wait_until(lambda: faults.has_recovered(4, victim=member), 3 * TIMEOUT_S)
        self.finish(cluster)
        self.assert_undisturbed_result(folder, size=4)


@pytest.mark.full
class MemoryTest(ShardedCase):
    def limited(self, name, limit_bytes):
        """Return a prefix that runs a command in a new control group."""
        name = f"muster-groups-{os.getpid()}-{name}"
        if parent := re.search(r":memory:(.*)", Path("/proc/self/cgroup").read_text()):
            limit = Path(f"/sys/fs/cgroup/memory{parent[1]}/{name}/memory.limit_in_bytes")
        else:
            limit = Path(f"/sys/fs/cgroup/{name}/memory.max")
        try:
            limit.parent.mkdir()
            self.addCleanup(self.remove, limit.parent)
            limit.write_text(str(limit_bytes))
        except OSError:
            self.skipTest("cannot create a memory control group")
        return ["sh", "-c", f'echo $$ >{limit.parent}/cgroup.procs && exec "$@"', "sh"]

    def remove(self, group):
        def is_removed():
            with suppress(OSError):
                group.rmdir()
            return not group.exists()

        wait_until(is_removed)

    def test_model_larger_than_one_rank_trains_and_survives_a_kill(self):
        code = f"import llama, torch; model = llama.Llama{LARGE_MODEL}; "
        code += "llama.next_byte_loss(model, llama.read_windows(8)[:1]).backward(); "
        code += "torch.optim.AdamW(model.parameters()).step()"
        alone = [*self.limited("alone", LIMIT_BYTES), sys.executable, "-c", code]
        self.assertEqual(subprocess.run(alone, env=os.environ | VARIABLES).returncode, -signal.SIGKILL)

        prefixes = [self.limited(number, LIMIT_BYTES) for number in range(8)]
        faults = Faults(folder := self.folder())
        # Eight large ranks may share one core while another test uses the other.
        cluster = JobCluster(self, folder, timeout_s=20 * TIMEOUT_S)
        faults.arm("kill rank", "step", position=5, step=2)
        for number, prefix in enumerate(prefixes):
            cluster.add_worker(f"w{number}", prefix=prefix)
        cluster.submit([sys.executable, *script(folder, "meta", 4, *LARGE_MODEL)], groups=1, size=8, shards=1)
        cluster.run("wait", "job")
        self.assertEqual((len(faults.victims()), faults.recomputed_steps()), (1, set()))
        # The group has started twice, so the limit has killed nothing.
        self.assertEqual(len({pid for _, _, pid in faults.trace()}), 16)
        self.assertRegex((folder / "result").read_text(), "^4 ")

    def test_shadow_copies_that_do_not_fit_are_refused_before_training(self):
        # These programs are forked outside of the control group, so only the ranks count against it.
        prefix = self.limited("small", 200 << 20)
        faults = Faults(folder := self.folder())
        cluster = JobCluster(self, folder)
        cluster.add_worker("w", devices=2, prefix=prefix)
        cluster.submit([group_python(), *script(folder, "fsdp", 1, 512, 4)], groups=1, size=2)
        output = cluster.run("wait", "job", code=1, stderr=subprocess.STDOUT)
        self.assertRegex(output, r"copies of the state need \d+ MiB.*--no-shadows")
        self.assertEqual(faults.trace(), [])
