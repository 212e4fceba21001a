"""Tests that jobs start behind a firewall, and on hosts whose names resolve to loopback."""

import sys

import pytest
from hosts import SiteTest
from launcher import MUSTER

RANGE = "30000-30009"

FIREWALL = """
table inet firewall {
    chain input {
        type filter hook input priority 0; policy drop
        iif lo accept
        ct state established,related accept
        tcp dport { 29500, RANGE } accept
        tcp flags syn counter
    }
}
""".replace("RANGE", RANGE)

# Kills node1's rank once, and trains until its replacement has computed a step.
LOOP = """
import os, pathlib, signal, socket, muster, torch

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, shards=2)
for step in run.steps(count=10**6):
    for _ in step:
        model(torch.randn(2, 2)).square().mean().backward()
        if socket.gethostname() == "node1" and run.step > 3:
            if os.path.exists("killed"):
                pathlib.Path("rejoined").touch()
            else:
                pathlib.Path("killed").touch()
                # The name of the rank's socket has its process id.
                os.kill(int(muster._plan.launch_plan().socket.split("-")[2]), signal.SIGKILL)
                os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()
"""

GROUP = """
import muster, torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

mesh = init_device_mesh("cpu", (2,))
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(4, 4), mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, data_mesh=mesh)
for step in run.steps(count=2):
    for _ in step:
        model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
"""

CONNECT_TO_STORE = """
import os, socket

if os.environ["RANK"] == "1":
    socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
    print("reached the store")
"""


class PortRangeTest(SiteTest):
    def firewalled_site(self, main):
        site = self.site(2, main=main)
        (site.folder / "rules").write_text(FIREWALL)
        for host in site.hosts:
            host.call("nft", "--file", "rules")
        return site

    def assert_nothing_was_blocked(self, site):
        for host in site.hosts:
            self.assertIn("counter packets 0 ", host.call("nft", "list", "ruleset"))

    @pytest.mark.full
    def test_job_survives_a_kill_behind_a_firewall(self):
        site = self.firewalled_site(LOOP)
        for host in site.hosts:
            host.launch("--shards=2", "--detect-ms=20000", MUSTER_PORT_RANGE=RANGE)
        site.wait_until((site.folder / "rejoined").exists)
        for host in site.hosts:
            low, high = RANGE.split("-")
            outside = f"src {host.address()} and ( sport < {low} or sport > {high} )"
            self.assertEqual(host.call("ss", "-Hltp", outside), "")
        site.hosts[0].process.terminate()
        site.hosts[0].wait()
        self.assertNotIn("falling back", site.logs())
        self.assertTrue(list(site.folder.glob("state-node0/**/*.safetensors")), site.logs())
        self.assert_nothing_was_blocked(site)

    def test_slurm_tasks_meet_and_reach_their_store_behind_a_firewall(self):
        site = self.firewalled_site(CONNECT_TO_STORE)
        step = {
            "MUSTER_PORT_RANGE": RANGE,
            "SLURM_JOB_ID": "7",
            "SLURM_STEP_ID": "0",
            "SLURM_STEP_NUM_TASKS": "2",
            "SLURM_STEP_NODELIST": ",".join(host.address() for host in site.hosts),
            "SLURM_LOCALID": "0",
        }
        for host in site.hosts:
            host.start(MUSTER, "run", "--", sys.executable, "main.py", SLURM_PROCID=str(host.number), **step)
        self.assertEqual([host.wait() for host in site.hosts], [0, 0], site.logs())
        self.assertIn("reached the store", site.logs())
        self.assert_nothing_was_blocked(site)

    def test_invalid_range_is_refused_at_the_start(self):
        host = self.site(2, main="").hosts[0]
        host.launch(MUSTER_PORT_RANGE="30000:30009")
        self.assertEqual(host.wait(), 2)
        self.assertIn("set it to LOW-HIGH", host.log())

    def test_exhausted_range_is_named(self):
        site = self.site(2, main="")
        for host in site.hosts:
            host.launch(MUSTER_PORT_RANGE="30000-30001")
        site.wait_until(lambda: "all ports of MUSTER_PORT_RANGE=30000-30001 are in use" in site.hosts[0].log())


class HostNameTest(SiteTest):
    def launch(self, host, names, *options, interface=""):
        """Start a launcher whose /etc/hosts has ``names``."""
        (host.site.folder / f"hosts-{host.name}").write_text(f"127.0.0.1 localhost\n{names}\n")
        mount = "sh", "-c", f'mount --bind hosts-{host.name} /etc/hosts && exec "$@"', "sh"
        hosts = host.site.hosts
        nodes = f"--nnodes={len(hosts)}", f"--node-rank={host.number}", f"--master-addr={hosts[0].address()}"
        command = MUSTER, "run", *nodes, "--detect-ms=20000", *options, "--", sys.executable, "main.py"
        host.start(*mount, *command, GLOO_SOCKET_IFNAME=interface)

    @pytest.mark.full
    def test_group_trains_where_host_names_resolve_to_loopback(self):
        site = self.site(2, main=GROUP)
        for host in site.hosts:
            self.launch(host, f"127.0.1.1 {host.name}", "--group-size=2", "--shards=1")
        self.assertEqual([host.wait() for host in site.hosts], [0, 0], site.logs())

    def test_script_gets_an_interface_only_where_gloo_would_use_loopback(self):
        site = self.site(4, main="import os; open(os.uname().nodename, 'w').write(os.environ['GLOO_SOCKET_IFNAME'])")
        loopback, unknown, routable, chosen = site.hosts
        self.launch(loopback, f"127.0.1.1 {loopback.name}")
        self.launch(unknown, "")
        self.launch(routable, f"{routable.address()} {routable.name}")
        self.launch(chosen, f"127.0.1.1 {chosen.name}", interface="eth1")
        self.assertEqual([host.wait() for host in site.hosts], [0] * 4, site.logs())
        self.assertEqual([site.read(host.name) for host in site.hosts], ["eth0", "eth0", "", "eth1"])
