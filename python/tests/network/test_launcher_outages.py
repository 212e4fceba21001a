"""Launchers that lose the first node, or cannot reach all of its ports."""

import os
import signal
import sys
from pathlib import Path

import pytest
from launcher import MUSTER
from paced_job import PROGRAM, PacedJobTest, records, wait_for_steps

OPTIONS = ("--shards=8", "--detect-ms=5000")
LOST = "lost the connection to the first node"
SCRIPT = ("sh", "-c", "touch started-$(hostname); until [ -e go ]; do sleep 0.1; done")

# Runs the command on the second host.
SSH = """#!/bin/sh
export SSH_CONNECTION="{address} 1" MUSTER_WORK=$PWD/.work
exec ip netns exec {namespace} unshare --uts sh -c 'hostname node1; exec sh'
"""


def start_as_tasks(site, *arguments):
    """Start launchers as srun does. They authenticate with a key in the shared state folder."""
    for host in site.hosts:
        host.start(
            *(MUSTER, "run", "--state=shared", *arguments),
            SLURM_STEP_NUM_TASKS=str(len(site.hosts)),
            SLURM_PROCID=str(host.number),
            SLURM_LAUNCH_NODE_IPADDR=site.hosts[0].address(),
            MUSTER_TOKEN="",
            HOME="/dev/null",
        )


def wait_for_script(site):
    site.wait_until(lambda: all((site.folder / f"started-{host.name}").exists() for host in site.hosts))


def kill_rank(program):
    """Kill the rank that has the state of the program with this process id."""
    pid = program
    ancestors = []
    while b"\0worker\0" not in Path(f"/proc/{pid}/cmdline").read_bytes():
        ancestors.append(pid)
        pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    os.kill(ancestors[-1], signal.SIGKILL)


class OutageTest(PacedJobTest):
    def train(self, *options):
        site = self.site(2, main=PROGRAM)
        for host in site.hosts:
            host.launch(*OPTIONS, *options)
        wait_for_steps(site, *site.hosts)
        return site

    def complete(self, site):
        (site.folder / "stop").touch()
        self.assertEqual([host.wait() for host in site.hosts], [0, 0], site.logs())
        self.assert_no_step_was_lost(site)
        self.assert_model_is_undisturbed(site)

    @pytest.mark.full
    def test_node_with_the_only_state_rejoins(self):
        site = self.train()
        first, second = site.hosts
        second.disconnect()
        kill_rank(records(site, first)[-1][0])
        site.wait_until(lambda: LOST in second.log() and "(node1) left" in first.log())
        second.reconnect()
        wait_for_steps(site, first, second)
        site.wait_until(lambda: "trained" in second.log().partition("rejoined the run")[2])
        self.complete(site)

    @pytest.mark.full
    def test_slurm_task_rejoins(self):
        site = self.site(2, main=PROGRAM)
        second = site.hosts[1]
        start_as_tasks(site, *OPTIONS, "--", sys.executable, "main.py")
        wait_for_steps(site, second)
        second.disconnect()
        site.wait_until(lambda: LOST in second.log())
        second.reconnect()
        wait_for_steps(site, second)
        self.complete(site)
        self.assertIn("rejoined the run", second.log())

    @pytest.mark.full
    def test_ssh_host_rejoins(self):
        site = self.site(2, main=PROGRAM)
        first, second = site.hosts
        ssh = site.folder / "ssh"
        ssh.write_text(SSH.format(address=first.address(), namespace=second.namespace))
        ssh.chmod(0o700)
        options = (*OPTIONS, "--hosts=node1", "--rdzv-conf=join_timeout=900")
        first.start(
            MUSTER, "run", *options, "--", sys.executable, "main.py", PATH=f"{site.folder}:{os.environ['PATH']}"
        )
        site.wait_until(lambda: "[1] trained" in first.log())
        second.disconnect()
        site.wait_until(lambda: "trying to join again for 900 s" in first.log())
        second.reconnect()
        site.wait_until(lambda: "[1] trained" in first.log().partition("rejoined the run")[2])

    @pytest.mark.full
    def test_node_gets_the_exit_code_of_a_job_that_ends_during_the_outage(self):
        site = self.train("--state=shared")
        site.hosts[1].disconnect()
        self.complete(site)

    @pytest.mark.full
    def test_restarted_first_node_continues_from_the_state_of_the_other(self):
        site = self.train("--state=shared")
        first, second = site.hosts
        first.power_off()
        first.reconnect()
        first.launch(*OPTIONS, "--state=shared")
        site.wait_until(lambda: "the first node was started again" in second.log())
        wait_for_steps(site, first, second)
        self.assert_no_step_was_lost(site)

    def lose_first_launcher(self, *options):
        site = self.site(2)
        first, second = site.hosts
        first.launch(command=SCRIPT)
        site.wait_until(lambda: "waiting at" in first.log())
        second.launch(*options, command=SCRIPT)
        wait_for_script(site)
        first.process.kill()
        site.wait_until(lambda: LOST in second.log())
        return site.hosts

    def test_signal_ends_the_wait(self):
        _, second = self.lose_first_launcher()
        second.process.terminate()
        self.assertEqual(second.wait(), 130, second.log())

    def test_join_timeout_ends_the_wait(self):
        _, second = self.lose_first_launcher("--rdzv-conf=join_timeout=3")
        self.assertEqual(second.wait(), 1, second.log())
        self.assertIn("cannot join the first node again within 3 s", second.log())

    def test_node_does_not_join_another_job(self):
        first, second = self.lose_first_launcher()
        first.launch("--rdzv-id=other", command=SCRIPT)
        self.assertEqual(second.wait(), 1, second.log())
        self.assertIn("--rdzv-id is not set", second.log())

    def test_slurm_task_does_not_wait_for_a_dead_first_task(self):
        site = self.site(2)
        first, second = site.hosts
        start_as_tasks(site, "--", *SCRIPT)
        wait_for_script(site)
        first.process.kill()
        self.assertEqual(second.wait(), 1, second.log())
        self.assertIn("launcher has exited, so the run has stopped", second.log())

    def test_firewalled_node_is_named_by_both_launchers_and_joins_later(self):
        site = self.site(2)
        first = site.hosts[0]
        first.call("nft", "add table inet f; add chain inet f i { type filter hook input priority 0; }")
        first.call("nft", "add rule inet f i iifname eth0 tcp dport != 29500 drop")
        for host in site.hosts:
            host.launch(command=SCRIPT)
        warning = f"node 1 (node1) was admitted, but cannot connect to the first node at {first.address()}:"
        site.wait_until(lambda: all(warning in host.log() for host in site.hosts))
        first.call("nft", "delete table inet f")
        wait_for_script(site)
