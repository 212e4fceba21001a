"""torchtitan on emulated hosts: jobs from ``muster submit`` that lose a host, and Slurm's tasks. These need root."""

import os

import pytest
from comparisons import assert_no_step_repeated, assert_same_checkpoints, assert_same_validations
from launcher import MUSTER
from network.hosts import SiteTest
from titan_job import (
    DETECT,
    HSDP,
    ROUNDING,
    TIMEOUT_S,
    TRAIN,
    Job,
    Options,
    adapt,
    kill,
    seeded,
    stock,
    undisturbed,
)


def variables_of(host, job, num_gpus):
    """Give a host its own GPUs and cache. All hosts share the job's folder, as on a network file system."""
    return job.variables() | {
        "STANDIN_GPUS": str(num_gpus),
        "STANDIN_MACHINE": str(int(os.environ["STANDIN_MACHINE"]) ^ host.number),
        "MUSTER_CACHE": str(host.site.folder / f"cache-{host.name}"),
        "MUSTER_COORDINATOR": f"{host.site.hosts[0].address()}:4600",
    }


def start_worker(host, job, num_gpus):
    variables = variables_of(host, job, num_gpus)
    worker = [MUSTER, "worker", "--join", variables["MUSTER_COORDINATOR"], f"--name={host.name}"]
    # The hosts' token is for `muster run`.
    host.start("env", "-u", "MUSTER_TOKEN", *worker, **variables)


@pytest.mark.full
class HostTest(SiteTest):
    def train_and_lose_a_host(self, options, gpus_per_host, has_replacement):
        """Submit a job with groups of two to two hosts, and destroy the host that starts to save step 4."""
        site = self.site(4)
        head, *workers, replacement = site.hosts
        job = Job(self.folder(), options, [kill("save", 4, only_first=True, silent=True)])
        variables = variables_of(head, job, num_gpus=0)
        head.start(
            MUSTER, "coordinator", f"--listen={head.address()}:4600", "--data=data", "--insecure", DETECT, **variables
        )
        for host in workers:
            start_worker(host, job, gpus_per_host)
        num_ranks = 2 * gpus_per_host
        submit = [MUSTER, "submit", "--name=job", "--adapt", f"--nproc=2:{num_ranks}", "--group-size=2", "--gpus=1"]
        command = [*TRAIN, "--output-dir", job.folder / "outputs"]
        head.call("env", "-C", job.folder, *submit, "--", *command, **variables)
        head.start(MUSTER, "wait", "job", **variables)

        processes = [host.process for host in (head, *workers)]
        site.wait_until(lambda: job.num_kills() or any(each.poll() is not None for each in processes), TIMEOUT_S)
        self.assertEqual(job.num_kills(), 1, site.logs() + head.call(MUSTER, "logs", "job", **variables))
        self.assertEqual({entry["host"] for entry in job.trace("forward")}, {host.name for host in workers})
        victim = next(entry["host"] for entry in job.trace("save") if entry["is_first"])
        next(host for host in workers if host.name == victim).power_off()
        if has_replacement:
            start_worker(replacement, job, gpus_per_host)
        self.assertEqual(head.wait(TIMEOUT_S), 0, head.call(MUSTER, "logs", "job", **variables))
        assert_no_step_repeated(job)
        return job

    def test_two_groups_lose_one_host_for_good(self):
        options = seeded(HSDP)
        job = self.train_and_lose_a_host(options, gpus_per_host=2, has_replacement=False)
        calm = undisturbed(options, num_ranks=4, group_size=2)
        assert_same_checkpoints(job, calm)
        assert_same_validations(job, calm)

    def test_lone_group_across_hosts_continues_on_a_replacement(self):
        options = Options(dtype="bfloat16")
        job = self.train_and_lose_a_host(options, gpus_per_host=1, has_replacement=True)
        reference = stock(options, num_ranks=2)
        assert_same_checkpoints(job, reference)
        assert_same_validations(job, reference)

    def test_slurm_tasks_train_as_one_job(self):
        options = seeded(Options())
        site = self.site(2)
        job = Job(site.folder, options)
        step = {
            "SLURM_JOB_ID": "7",
            "SLURM_STEP_ID": "0",
            "SLURM_STEP_NUM_TASKS": "2",
            "SLURM_STEP_NODELIST": ",".join(host.address() for host in site.hosts),
            "SLURM_LOCALID": "0",
        }
        for host in site.hosts:
            variables = variables_of(host, job, num_gpus=1) | step | {"SLURM_PROCID": str(host.number)}
            host.start(*adapt(num_ranks=2, group_size=1), *TRAIN, **variables)
        self.assertEqual([host.wait(TIMEOUT_S) for host in site.hosts], [0, 0], site.logs())
        self.assertEqual({entry["host"] for entry in job.trace("forward")}, {host.name for host in site.hosts})
        assert_same_checkpoints(job, stock(options, num_ranks=2), tolerance=ROUNDING)
