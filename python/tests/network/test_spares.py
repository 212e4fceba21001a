"""`muster run --spares` on one machine, and with one launcher per node."""

import os
import subprocess
import sys

import pytest
from launcher import MUSTER, LauncherTest
from paced_job import PROGRAM, PacedJobTest, records, wait_for_ranks, wait_for_steps
from test_launcher_outages import SSH

GROUPS = PROGRAM.replace(
    "optimizer = ",
    """from torch.distributed.fsdp import fully_shard
mesh = torch.distributed.init_device_mesh("cpu", (2,))
fully_shard(model, mesh=mesh)
optimizer = """,
).replace("(model, optimizer)", "(model, optimizer, data_mesh=mesh)")


class OptionTest(LauncherTest):
    @pytest.mark.full
    def test_spares_are_added_to_a_total_and_taken_from_a_node(self):
        for option in ("--nproc=2", "--nproc-per-node=3"):
            launcher = self.launch(self.folder(main=PROGRAM), option, "--spares=1", STEPS="5")
            self.assertEqual(launcher.wait(), 0, launcher.read())
            self.assertIn("running on 2 ranks", launcher.read())
            self.assertIn("2 shards of 12", launcher.read())

    def test_torchrun_script_is_refused_before_it_runs(self):
        folder = self.folder(main="open('ran', 'w')")
        launcher = self.launch(folder, "--nproc=2", "--spares=1")
        self.assertEqual(launcher.wait(), 2)
        self.assertIn("--spares does not apply to a torchrun script", launcher.read())
        self.assertFalse((folder / "ran").exists())
        command = [MUSTER, "submit", "--coordinator=127.0.0.1:1", "--spares=1", "--", sys.executable, "main.py"]
        submitted = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        self.assertIn("--spares does not apply to a torchrun script", submitted.stderr)

    def test_spares_must_leave_a_rank(self):
        launcher = self.launch(self.folder(), "--nproc-per-node=2", "--spares=2")
        self.assertEqual(launcher.wait(), 2)
        self.assertIn("--spares 2 leaves no rank", launcher.read())


@pytest.mark.full
class SpareNodeTest(PacedJobTest):
    def lose_a_node(self, site, *options):
        """Start three nodes of which one is spare, and replace one that trains. Return those that are left."""
        for host in site.hosts:
            host.launch("--shards=8", "--detect-ms=3000", *options)
        training = wait_for_ranks(site, site.hosts, 2)
        training[-1].power_off()
        left = [host for host in site.hosts if host is not training[-1]]
        wait_for_steps(site, *left)
        (site.folder / "stop").touch()
        self.assertEqual([host.wait() for host in left], [0, 0], site.logs())
        self.assert_no_step_was_lost(site)
        return left

    def test_spare_replaces_a_lost_node(self):
        site = self.site(3, main=PROGRAM)
        self.lose_a_node(site, "--spares=1", "--state-location=device")
        self.assert_model_is_undisturbed(site)

    def test_run_over_ssh_keeps_a_spare(self):
        site = self.site(2, main=PROGRAM)
        first, second = site.hosts
        ssh = site.folder / "ssh"
        ssh.write_text(SSH.format(address=first.address(), namespace=second.namespace))
        ssh.chmod(0o700)
        options = ("--hosts=node1", "--nproc=3", "--spares=1", "--detect-ms=5000", "--name=job")
        path = f"{site.folder}:{os.environ['PATH']}"
        first.start(MUSTER, "run", *options, "--", sys.executable, "main.py", PATH=path)
        site.wait_until(lambda: "[2] trained" in first.log())
        site.wait_until(lambda: "STANDBY" in first.call(MUSTER, "show", "job"))
        self.assertIn("running on 3 ranks", first.log())

    def test_spare_node_replaces_a_replica_group(self):
        site = self.site(3, main=GROUPS)
        left = self.lose_a_node(site, "--spares=2", "--nproc-per-node=2", "--group-size=2")
        for host in left:
            last_step = records(site, host)[-1][1]
            self.assertEqual(len({pid for pid, step in records(site, host) if step == last_step}), 2)
