"""Tests that no way of using several machines serves a stranger, with default flags."""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from hosts import SiteTest, run
from launcher import MUSTER

MAIN = """
import os, pathlib, socket, time, muster, torch

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer)
for step in run.steps(count=10**6):
    for _ in step:
        model(torch.randn(2, 2)).square().mean().backward()
        pathlib.Path(os.environ["PROJECT"], f"started-{socket.gethostname()}").touch()
    optimizer.step()
    time.sleep(0.1)
"""

SSH = """#!/bin/sh
exec ip netns exec {namespace} unshare --uts env -i PATH="$PATH" PROJECT="$PROJECT" HOME={home} \\
    SSH_CONNECTION="{client} 1 {server} 22" sh -c 'hostname node1 && exec sh'
"""

PROGRAM = ("--", sys.executable, "main.py")
RUN = (MUSTER, "run", "--name=job", "--detect-ms=20000")


class OpenPortsTest(SiteTest):
    """The job's owner has the first two hosts, and a stranger the third."""

    def setUp(self):
        super().setUp()
        self.hosts = self.site(3, main=MAIN)
        self.first, self.second, self.stranger = self.hosts.hosts
        self.project = self.hosts.folder
        (self.project / ".musterignore").write_text("*\n!main.py\n")

    def account(self, name):
        """Return the variables of an account that has its own home directory, and no token."""
        home = self.project / f"home-{name}"
        home.mkdir(exist_ok=True)
        return {"HOME": str(home), "XDG_CONFIG_HOME": str(home), "MUSTER_TOKEN": "", "PROJECT": str(self.project)}

    def start_node(self, host, *options, account="owner"):
        nodes = ["--nnodes=2", f"--node-rank={host.number}", f"--master-addr={self.first.address()}"]
        host.start(*RUN, *nodes, *options, *PROGRAM, **self.account(account))

    def start_task(self, host, account="owner"):
        slurm = {"STEP_NUM_TASKS": 2, "PROCID": host.number, "LOCALID": 0, "JOB_ID": 7, "STEP_ID": 0}
        slurm |= {"STEP_NODELIST": "", "LAUNCH_NODE_IPADDR": self.first.address()}
        variables = {f"SLURM_{name}": str(value) for name, value in slurm.items()}
        host.start(*RUN, *PROGRAM, **self.account(account), **variables)

    def wait_for_training(self):
        self.hosts.wait_until(lambda: len(list(self.project.glob("started-*"))) == 2)

    def listeners(self):
        """Return the address of each of Muster's ports that is not on loopback."""
        addresses = []
        for host in (self.first, self.second):
            for line in run(f"ip netns exec {host.namespace} ss -ltnpH").splitlines():
                address, port = line.split()[3].rsplit(":", 1)
                if not address.startswith(("127.", "[::1]")):
                    process = re.search(r'\(\("([^"]+)"', line)[1]
                    print(host.name, port, process)
                    addresses.append(f"{host.address()}:{port}")
        return addresses

    def attempt(self, command):
        """Run a command as the stranger, and return its output and whether it has succeeded."""
        state = self.project / "home-stranger" / re.sub(r"\W", "", "".join(command[1:]))
        variables = self.account("stranger") | {"MUSTER_STATE": str(state)}
        process = self.stranger._spawn(("timeout", "8", *command), variables, subprocess.PIPE)
        output, _ = process.communicate()
        return output, process.returncode == 0

    def assert_closed(self, may_join=False):
        self.wait_for_training()
        addresses = self.listeners()
        self.assertGreaterEqual(len(addresses), 3)
        commands = []
        for address in addresses:
            client = [f"--coordinator={address}", "--timeout=1"]
            commands += [(MUSTER, verb, *client, "job") for verb in ("show", "logs", "cancel")]
            commands.append((MUSTER, "submit", *client, "--name=other", "--", "touch", "intruded"))
            commands.append((MUSTER, "exec", *client, "job", "--", "touch", "intruded"))
            commands.append((MUSTER, "worker", f"--join={address}", "--name=intruder"))
            commands.append(("curl", "--silent", "--fail", "--noproxy", "*", f"http://{address}/metrics"))
            if not may_join:
                node = ["--nnodes=2:3", "--rdzv-backend=c10d", f"--rdzv-endpoint={address}"]
                commands.append((*RUN, *node, *PROGRAM))
        with ThreadPoolExecutor(32) as pool:
            for command, (output, has_succeeded) in zip(commands, pool.map(self.attempt, commands), strict=True):
                self.assertFalse(has_succeeded, f"{command}: {output}")
        view = self.first.call(MUSTER, "show", "job", "--json", **self.account("owner"))
        self.assertIn('"state":"running"', view)
        nodes = self.first.call(MUSTER, "nodes", "--json", **self.account("owner"))
        self.assertEqual(nodes.count('"capacity"'), 2, nodes)
        self.assertFalse((self.project / "intruded").exists())

    @pytest.mark.full
    def test_cluster_follows_its_own_instructions(self):
        owner = self.account("owner")
        address = f"{self.first.address()}:4600"
        options = [f"--listen={address}", f"--dashboard={self.first.address()}:4680", "--detect-ms=20000"]
        self.first.start(MUSTER, "coordinator", "--data=data", *options, "--fallback-after-ms=60000", **owner)
        self.hosts.wait_until(lambda: "coordinator listening" in self.first.log())
        self.assertIn(f"muster login {address}", self.first.log())
        create, join = (re.search(rf"muster ({verb} .*)", self.first.log())[1] for verb in ("token create", "worker"))
        token = re.search(r"muster1\.\S+", self.first.call(MUSTER, *create.split(), **owner))[0]
        for host in (self.first, self.second):
            host.start(MUSTER, *join.split(), **self.account(host.name) | {"MUSTER_TOKEN": token})
        self.first.call(MUSTER, "submit", "--name=job", "--nproc=2:2", *PROGRAM, **owner)
        self.assert_closed()

    @pytest.mark.full
    def test_nodes_find_their_key_in_a_shared_home(self):
        self.start_node(self.first)
        self.start_node(self.second)
        self.assert_closed()

    @pytest.mark.full
    def test_slurm_tasks_find_their_key_in_a_shared_home(self):
        self.start_task(self.first)
        self.start_task(self.second)
        self.assert_closed()

    @pytest.mark.full
    def test_hosts_get_their_key_over_ssh(self):
        home = self.account("remote")["HOME"]
        addresses = {"client": self.first.address(), "server": self.second.address()}
        ssh = self.project / "ssh"
        ssh.write_text(SSH.format(namespace=self.second.namespace, home=home, **addresses))
        ssh.chmod(0o700)
        path = f"{self.project}:/usr/sbin:/usr/bin:/sbin:/bin"
        self.first.start(*RUN, "--hosts=node1", "--nproc=2", *PROGRAM, **self.account("owner"), PATH=path)
        self.assert_closed()

    def test_insecure_run_admits_nodes_but_no_jobs_or_shells(self):
        self.start_node(self.first, "--insecure")
        self.start_node(self.second, "--insecure", account="other")
        self.assert_closed(may_join=True)

    @pytest.mark.full
    def test_launcher_without_a_shared_folder_is_told_to_set_a_token(self):
        for start in (self.start_node, self.start_task):
            with self.subTest(start.__name__):
                start(self.first)
                start(self.second, account="other")
                self.assertEqual(self.second.wait(), 2, self.hosts.logs())
                self.assertRegex(self.second.log().splitlines()[-1], "^error: .*MUSTER_TOKEN.*openssl rand")
                self.first.process.terminate()
                self.first.wait()
