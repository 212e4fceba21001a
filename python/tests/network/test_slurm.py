"""The batch script of the Slurm guide, under real Slurm daemons."""

import os
import signal
import unittest
from contextlib import suppress
from pathlib import Path

import pytest
from hosts import run
from launcher import MUSTER, LauncherTest
from paced_job import PROGRAM, PacedJobTest, wait_for_ranks, wait_for_steps
from slurm_site import IS_AVAILABLE, Slurm

GUIDE = Path(__file__).resolve().parents[3] / "docs/guides/slurm.md"


def kill_task(node):
    for pid in run(f"ip netns pids {node.namespace}").split():
        with suppress(OSError):
            if Path(f"/proc/{pid}/cmdline").read_text().startswith(f"{MUSTER}\0run\0"):
                os.kill(int(pid), signal.SIGKILL)
                return
    raise AssertionError(f"{node.name} has no task")


def wait_for_training(slurm, num_restarts):
    """Wait until all nodes of an allocation train, and return them."""
    slurm.wait_for("Restarts", num_restarts)
    slurm.wait_for("JobState", "RUNNING")
    nodes = slurm.nodes()
    wait_for_steps(slurm.site, *nodes)
    return nodes


class RequeueOptionTest(LauncherTest):
    def test_requeue_is_refused_outside_slurm_and_with_fresh(self):
        for options, message in (([], "needs a Slurm job"), (["--fresh"], "cannot be used with")):
            launcher = self.launch(self.folder(), "--requeue", *options, SLURM_JOB_ID="")
            self.assertEqual(launcher.wait(), 2)
            self.assertIn(message, launcher.read())


@pytest.mark.full
@unittest.skipUnless(IS_AVAILABLE, "needs root and Slurm")
class GuideTest(PacedJobTest):
    def submit(self, *options, num_nodes, run_options=""):
        slurm = Slurm(self.site(num_nodes + 1, train=PROGRAM))
        script = GUIDE.read_text().split("```")[1].removeprefix("sh\n")
        slurm.submit(script.replace("muster run", f"muster run {run_options}"), *options)
        return slurm

    def test_spare_node_restores_the_full_size(self):
        slurm = self.submit("--nodes=3", num_nodes=3, run_options="--spares 1 --state-location device")
        site = slurm.site
        first, *others = site.hosts[1:]
        ranks = wait_for_ranks(site, site.hosts[1:], 2)
        lost = next(node for node in others if node in ranks)
        slurm.fail(lost)
        wait_for_steps(site, first, *(node for node in others if node is not lost))
        (site.folder / "stop").touch()
        slurm.wait_for("JobState", "COMPLETED")
        self.assertEqual(slurm.field("Restarts"), "0")
        self.assert_model_is_undisturbed(site)
        self.assert_no_step_was_lost(site)

    def test_job_survives_killed_tasks_lost_nodes_and_the_time_limit(self):
        slurm = self.submit("--nodes=3", num_nodes=5)
        site = slurm.site
        first, second, third = wait_for_training(slurm, num_restarts=0)
        kill_task(second)
        wait_for_steps(site, first, third)
        self.assertEqual(slurm.field("Restarts"), "0")

        # Slurm sends its warning once less than five minutes are left.
        slurm.call("scontrol", "update", f"JobId={slurm.job}", "EndTime=now+4minutes")
        slurm.wait_for("Restarts", 1)
        slurm.call("scontrol", "update", f"JobId={slurm.job}", "TimeLimit=12:00:00")
        kill_task(wait_for_training(slurm, num_restarts=1)[0])

        first, second, third = wait_for_training(slurm, num_restarts=2)
        slurm.fail(second)
        wait_for_steps(site, first, third)
        slurm.fail(first)
        slurm.fail(wait_for_training(slurm, num_restarts=3)[1])
        self.assertIn("the first node has failed; requeueing", site.read(f"state-node0/slurm-{slurm.job}.log"))

        (site.folder / "stop").touch()
        slurm.wait_for("JobState", "COMPLETED")
        self.assertEqual(slurm.field("Restarts"), "3")
        self.assert_model_is_undisturbed(site)
        self.assert_no_step_was_lost(site)

    def test_single_task_is_requeued_after_a_warning_but_not_after_scancel(self):
        slurm = self.submit("--nodes=1", num_nodes=1)
        wait_for_training(slurm, num_restarts=0)
        slurm.call("scancel", "--signal=USR1", slurm.job)
        wait_for_training(slurm, num_restarts=1)
        slurm.call("scancel", slurm.job)
        slurm.wait_for("JobState", "CANCELLED")
        self.assertEqual(slurm.field("Restarts"), "1")

    def test_job_that_cannot_be_requeued_is_cancelled_only_when_its_first_node_fails(self):
        slurm = self.submit("--nodes=2", "--no-requeue", num_nodes=2)
        site = slurm.site
        first, second = wait_for_training(slurm, num_restarts=0)
        # Both nodes still reach Slurm's controller.
        second.call("nft", "add table inet f; add chain inet f i { type filter hook input priority 0; }")
        second.call("nft", f"add rule inet f i ip saddr {first.address()} drop")
        site.wait_until((site.folder / f"state-node0/slurm-{slurm.job}.log").exists)
        wait_for_steps(site, first)
        second.call("nft", "delete table inet f")
        wait_for_steps(site, second)
        slurm.fail(first)
        slurm.wait_for("JobState", "CANCELLED")
