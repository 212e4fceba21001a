"""One fault at a random time, on three hosts with slow links. ``KILL_SEEDS``, such as ``0:100``, selects the seeds.

Each run prints the phases in which its fault landed; pass ``-rP`` to see them.
"""

import os
import random
import signal
import time

import pytest
from hosts import DATA, MANAGEMENT
from kills import seeds
from phased_job import DEVICE, HOST, ONE_GROUP, TRAINER, TWO_GROUPS, JobTest

NUM_STEPS = 14
RATE_MBIT = 25
DURATIONS = {"COMPUTE_S": "0.05", "SAVE_S": "2", "VALIDATE_S": "2"}
# The steps after the first take longer than this, because of the limited rate and those durations.
WINDOW_S = 25


def kill_program(job, victim, generator):
    os.kill(job.entries(victim)[-1].pid, signal.SIGKILL)


def power_off(job, victim, generator):
    victim.power_off()
    if victim.number == 0:
        victim.wait()
        job.site.wait_until(lambda: "lost the connection to the first node" in job.hosts[1].log())
        victim.reconnect()
        job.launch(victim, nodes=2)


def outage(job, victim, generator):
    victim.disconnect()
    time.sleep(generator.uniform(5, 45))
    victim.reconnect()


def dead_data_link(job, victim, generator):
    generator.choice([victim.disconnect, victim.drop_jumbo_frames])(DATA)


FAULTS = [kill_program, power_off, outage, dead_data_link]


def phase_of(job, host):
    if job.step(host) >= 0:
        return job.entries(host)[-1].phase
    return "join" if host.process else "off"


class RandomFaultCase(JobTest):
    def check(self, mode, seed):
        generator = random.Random(f"{mode.kind} {mode.options} {seed}")
        fault = FAULTS[seed % len(FAULTS)]
        job = self.job(mode, "--detect-ms=5000", num_steps=NUM_STEPS, **DURATIONS)
        for host in job.hosts:
            host.limit_rate(MANAGEMENT, RATE_MBIT)
            host.limit_rate(DATA, RATE_MBIT)
        *initial, third = job.hosts
        job.launch(*initial, nodes=2)
        job.wait_for_step(1, initial)
        # The third host joins during training. Groups use it only as a replacement.
        if mode.kind != "fsdp":
            job.launch(third, nodes=2)
        delay_s = generator.uniform(0, WINDOW_S)
        time.sleep(delay_s)
        # Each fault strikes the first host in every other round.
        others = [host for host in job.hosts[1:] if job.entries(host)]
        victim = job.hosts[0] if seed // len(FAULTS) % 2 else generator.choice(others)
        phases = "/".join(phase_of(job, host) for host in job.hosts)
        print(f"seed {seed}: {fault.__name__} on {victim.name} at {delay_s:.1f} s, step {job.step()}, during {phases}")
        self.assertEqual(job.site.read("hash"), "")
        fault(job, victim, generator)
        if third.process is None and fault in (power_off, dead_data_link):
            job.launch(third, nodes=2)
        self.assertEqual(job.hosts[0].wait(), 0, job.site.logs())
        job.assert_no_step_was_lost()
        if mode.kind != "fsdp" and (fault is kill_program or (fault is power_off and victim.number > 0)):
            healthy = {(entry.host, entry.pid) for entry in job.entries() if entry.host != victim.name}
            self.assertEqual(len(healthy), len(dict(healthy)), f"a healthy program was restarted\n{job.site.logs()}")
        self.assertEqual(job.site.read("hash"), self.undisturbed_hash(mode, NUM_STEPS), job.site.logs())

    def check_seeds(self, mode):
        for seed in seeds(8):
            with self.subTest(seed=seed):
                self.check(mode, seed)
            self.doCleanups()


class OneSeedTest(RandomFaultCase):
    @pytest.mark.full
    def test_killed_program(self):
        # This seed strikes early, so it lands in a transfer even on a slow machine.
        self.check(DEVICE, seed=140)


@pytest.mark.full
class ManySeedsTest(RandomFaultCase):
    def test_host_state(self):
        self.check_seeds(HOST)

    def test_device_state(self):
        self.check_seeds(DEVICE)

    def test_trainer(self):
        self.check_seeds(TRAINER)

    def test_one_group(self):
        self.check_seeds(ONE_GROUP)

    def test_two_groups(self):
        self.check_seeds(TWO_GROUPS)
