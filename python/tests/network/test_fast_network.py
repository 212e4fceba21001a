"""States and gradients follow GLOO_SOCKET_IFNAME, although the launchers meet on another network."""

from dataclasses import replace

import pytest
from hosts import DATA, MANAGEMENT, Host
from phased_job import DEVICE, HOST, ONE_GROUP, JobTest

OPTIONS = ("--detect-ms=5000",)
HOST_WITH_GLOO_VARIABLE = replace(HOST, interface_variable="GLOO_SOCKET_IFNAME")


def bytes_sent(job, network):
    return sum(host.bytes_sent(network) for host in job.hosts)


class FastNetworkTest(JobTest):
    def assert_on_data_network(self, job):
        self.assertLess(bytes_sent(job, MANAGEMENT), bytes_sent(job, DATA) / 20, job.site.logs())

    def test_shadow_copies(self):
        job = self.job(ONE_GROUP, *OPTIONS, num_hosts=2, COMPUTE_S="0")
        job.launch(*job.hosts)
        job.wait_for_step(6, job.hosts)
        self.assert_on_data_network(job)

    @pytest.mark.full
    def test_state_for_a_joining_machine(self):
        for mode in (DEVICE, HOST_WITH_GLOO_VARIABLE):
            with self.subTest(mode.options):
                job = self.job(mode, *OPTIONS, num_hosts=2, COMPUTE_S="0.2")
                first, second = job.hosts
                job.launch(first, nodes=1)
                job.wait_for_step(2, [first])
                job.launch(second, nodes=1)
                job.wait_for_step(job.step() + 1, job.hosts)
                job.wait_for_step(job.step() + 2, job.hosts)
                self.assert_on_data_network(job)

    @pytest.mark.full
    def test_muster_interface_takes_precedence(self):
        job = self.job(HOST_WITH_GLOO_VARIABLE, *OPTIONS, num_hosts=2, COMPUTE_S="0", MUSTER_INTERFACE="eth0")
        job.launch(*job.hosts)
        job.wait_for_step(3, job.hosts)
        self.assertLess(bytes_sent(job, DATA), bytes_sent(job, MANAGEMENT) / 20)

    @pytest.mark.full
    def test_host_state_continues_on_the_workers_network(self):
        for fault in (Host.disconnect, Host.drop_jumbo_frames):
            with self.subTest(fault.__name__):
                job = self.job(HOST_WITH_GLOO_VARIABLE, *OPTIONS, num_hosts=2, COMPUTE_S="0.2")
                job.launch(*job.hosts)
                job.wait_for_step(2, job.hosts)
                fault(job.hosts[1], DATA)
                job.wait_for_step(job.step() + 4, job.hosts)
                self.assertIn("so they use the workers' network", job.site.logs())
                job.assert_no_step_was_lost()

    @pytest.mark.full
    def test_machine_with_a_dead_fast_link_still_joins(self):
        job = self.job(HOST_WITH_GLOO_VARIABLE, *OPTIONS, num_hosts=2, COMPUTE_S="0.2")
        first, second = job.hosts
        job.launch(first, nodes=1)
        job.wait_for_step(2, [first])
        second.disconnect(DATA)
        job.launch(second, nodes=1)
        job.wait_for_step(job.step() + 1, job.hosts)
        job.assert_no_step_was_lost()
