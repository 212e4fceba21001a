"""Dead and slow links on the network that carries the gradients, and kills in the middle of a transfer."""

import os
import re
import signal
import time
from dataclasses import replace

import pytest
from hosts import DATA, Host
from launcher import SHORT_DETECT
from phased_job import DEVICE, ENDLESS, HOST, ONE_GROUP, SOURCE, TWO_GROUPS, Job, JobTest

PATIENT = "--detect-ms=5000"


class DeadLinkTest(JobTest):
    def break_link(self, mode, fault, number, *options):
        """Break the link of a host that trains, and wait until the other two hosts train."""
        job = self.job(mode, SHORT_DETECT, *options, COMPUTE_S="0.5")
        # Groups keep one host as a replacement.
        job.launch(*job.hosts, nodes=2 if mode.kind == "fsdp" else None)
        job.wait_until(lambda: job.step() >= 2)
        victim = [host for host in job.hosts if job.entries(host)][number]
        fault(victim, DATA)
        start = time.monotonic()
        interrupted = job.step()
        # This is less than any timeout that would also end the wait.
        job.wait_until(lambda: job.step() > interrupted + 1, timeout_s=110)
        print(f"training continued after {time.monotonic() - start:.0f} s")
        last_step = job.step(victim)
        job.wait_for_step(job.step() + 2, [host for host in job.hosts if host is not victim])
        self.assertEqual(job.step(victim), last_step, job.site.logs())
        job.assert_no_step_was_lost()
        return job

    @pytest.mark.full
    def test_wrong_mtu_on_the_first_host(self):
        job = self.break_link(DEVICE, Host.drop_jumbo_frames, 0, PATIENT)
        self.assertRegex(job.hosts[0].log(), r"has a dead link: no data arrives .*10\.41\.0\.10")

    @pytest.mark.full
    def test_repaired_machine_returns(self):
        job = self.break_link(DEVICE, Host.disconnect, 1)
        job.hosts[1].reconnect()
        job.wait_for_step(job.step() + 1, job.hosts)
        job.assert_no_step_was_lost()

    @pytest.mark.full
    def test_sharded_optimizer(self):
        self.break_link(DEVICE, Host.disconnect, 1, "--shard-optimizer")

    @pytest.mark.full
    def test_host_state_with_a_dead_port(self):
        self.break_link(HOST, Host.disconnect, 1)

    @pytest.mark.full
    def test_host_state_with_a_wrong_mtu(self):
        self.break_link(HOST, Host.drop_jumbo_frames, 0)

    @pytest.mark.full
    def test_last_piece_is_lost_while_heartbeats_arrive_on_another_stream(self):
        # Two ranks have several TCP streams, and change the stream after each full piece. This gradient has two pieces.
        source = SOURCE.replace("WIDTH = 700", "WIDTH = 256").replace("(WIDTH, WIDTH)", "(WIDTH, WIDTH, bias=False)")
        mode = replace(HOST, options=("--shards=2", "--state-location=host"))
        job = Job(self.site(2, main=source), mode, ENDLESS, [PATIENT], {"COMPUTE_S": "2"})
        job.launch(*job.hosts, nodes=1)
        job.wait_for_step(6, job.hosts)
        interrupted = job.step()
        job.hosts[1].drop_jumbo_frames(DATA)
        job.wait_until(lambda: job.step() > interrupted + 1, timeout_s=110)
        job.assert_no_step_was_lost()

    @pytest.mark.full
    def test_link_dies_while_a_dial_waits_for_a_busy_rank(self):
        job = self.job(HOST, PATIENT, COMPUTE_S="15")
        first, second, third = job.hosts
        job.launch(*job.hosts)
        job.wait_for_step(0, job.hosts)
        # The first rank starts the next world, while the second is frozen in its shard.
        frozen = job.entries(second)[-1].pid
        os.kill(frozen, signal.SIGSTOP)
        third.power_off()
        listeners = "ss", "-Hltn", f"src {second.address(DATA)}"
        job.wait_until(lambda: re.search(r"LISTEN +[1-9]", second.call(*listeners)))
        second.disconnect(DATA)
        os.kill(frozen, signal.SIGCONT)
        job.wait_for_step(1, [first])

    @pytest.mark.full
    def test_one_group(self):
        self.break_link(ONE_GROUP, Host.disconnect, 1)

    @pytest.mark.full
    def test_one_group_without_its_first_host(self):
        self.break_link(ONE_GROUP, Host.disconnect, 0)

    @pytest.mark.full
    def test_two_groups(self):
        self.break_link(TWO_GROUPS, Host.drop_jumbo_frames, 1)


@pytest.mark.full
class SlowLinkTest(JobTest):
    def assert_named_and_kept(self, mode, *options):
        job = self.job(mode, PATIENT, *options)
        # A reduction takes longer than the time after which a silent link counts as dead.
        job.hosts[1].limit_rate(DATA, 3)
        job.launch(*job.hosts)
        job.wait_for_step(3, job.hosts)
        job.wait_until(lambda: "straggler" in job.show())
        (line,) = [line for line in job.show().splitlines() if "straggler" in line]
        self.assertIn(f"{job.hosts[1].worker_name()} is a straggler: reducing", line)
        self.assertNotIn("resuming at step", job.site.logs())

    def test_device_state(self):
        self.assert_named_and_kept(DEVICE)

    def test_three_groups(self):
        self.assert_named_and_kept(replace(TWO_GROUPS, options=("--shards=3", "--group-size=2")))


class KillDuringTransferTest(JobTest):
    def assert_survivor_finishes(self, mode, *options):
        job = self.job(mode, PATIENT, *options, num_hosts=2, num_steps=4, COMPUTE_S="0.5")
        survivor, victim = job.hosts
        job.launch(*job.hosts)
        job.wait_for_step(1, job.hosts)
        victim.limit_rate(DATA, 4)
        start = victim.bytes_sent(DATA)
        job.wait_until(lambda: victim.bytes_sent(DATA) > start + 300_000)
        victim.power_off()
        self.assertEqual(survivor.wait(), 0, job.site.logs())
        job.assert_no_step_was_lost()

    def test_exact_reduction(self):
        self.assert_survivor_finishes(DEVICE)

    @pytest.mark.full
    def test_fast_reduction(self):
        self.assert_survivor_finishes(DEVICE, "--reduction=fast")

    @pytest.mark.full
    def test_two_groups(self):
        self.assert_survivor_finishes(TWO_GROUPS)
