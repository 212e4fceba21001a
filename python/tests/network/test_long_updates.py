"""A rank that saves for a long time is not mistaken for one that hangs."""

import pytest
from launcher import SHORT_DETECT
from phased_job import DEVICE, TRAINER, JobTest


class LongSaveTest(JobTest):
    def assert_save_completes(self, mode, seconds, *options, loses_a_host=True, **variables):
        # The hang limit is at least 600 times the heartbeat timeout.
        job = self.job(mode, SHORT_DETECT, *options, num_steps=4, SAVE_S=str(seconds), **variables)
        job.launch(*job.hosts)
        job.wait_until(lambda: job.entries(phase="save"))
        save = job.entries(phase="save")[0]
        if loses_a_host:
            # The third rank reports at once, so the job could continue without the one that saves.
            victim = next(host for host in job.hosts[1:] if host.name != save.host)
            victim.power_off()
        job.wait_until(lambda: job.step() == 3, timeout_s=seconds + 200)
        self.assertEqual(job.entries(phase="saved")[:1], [save._replace(phase="saved")], job.site.logs())
        self.assertEqual({entry.pid for entry in job.entries() if entry.host == save.host}, {save.pid})
        job.assert_no_step_was_lost()

    @pytest.mark.full
    def test_save_outlasts_the_loss_of_another_rank(self):
        self.assert_save_completes(DEVICE, 20, "--detect-ms=4000")

    @pytest.mark.full
    def test_save_of_twelve_minutes(self):
        self.assert_save_completes(DEVICE, 720, loses_a_host=False)

    @pytest.mark.full
    def test_save_of_twelve_minutes_with_a_lost_rank(self):
        self.assert_save_completes(DEVICE, 720)

    @pytest.mark.full
    def test_ddp_timeout_extends_the_hang_limit(self):
        self.assert_save_completes(TRAINER, 720, "--hang-timeout=10m", DDP_TIMEOUT="900")

    @pytest.mark.full
    def test_hang_limit_ends_a_save(self):
        job = self.job(DEVICE, SHORT_DETECT, "--hang-timeout=10m", num_steps=4, SAVE_S="100000")
        job.launch(*job.hosts)
        self.assertEqual(job.hosts[0].wait(timeout_s=1000), 0, job.site.logs())
        self.assertIn("it stopped responding", job.site.logs())
        job.assert_no_step_was_lost()
