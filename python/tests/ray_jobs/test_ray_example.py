"""examples/ray on emulated hosts, which need root. Ray runs only there, because they have no route out."""

import functools
import json
import os
import secrets
import shutil
import subprocess
import tempfile
from pathlib import Path

import torch
from launcher import LONG_DETECT, MUSTER
from network.hosts import TIMEOUT_S, SiteTest, run

EXAMPLE = Path(__file__).resolve().parents[3] / "examples/ray"
PROGRAMS = Path(__file__).with_name("programs")
LAUNCH = ("--", "sh", "launch.sh")
UNTIL_DRIVER_EXITS = "--until-rank-0-exits"


@functools.cache
def reference(num_ranks):
    with tempfile.NamedTemporaryFile() as file:
        command = [os.environ["LIBRARIES_PYTHON"], PROGRAMS / "reference.py", str(num_ranks), file.name]
        subprocess.run(command, check=True)
        return torch.load(file.name)


def programs_on(host):
    """Return the command lines of a host's processes, other than Muster's."""
    pids = run(f"ip netns pids {host.namespace}").split()
    if not pids:
        return []
    listing = subprocess.run(["ps", "-ww", "-o", "args=", "-p", ",".join(pids)], capture_output=True, text=True)
    return [line for line in listing.stdout.splitlines() if Path(line.split()[0]).name != "muster"]


class Machines:
    """Hosts with Ray and a copy of the example."""

    def __init__(self, test, num_hosts):
        self.site = test.site(num_hosts)
        self.folder = self.site.folder
        for host in self.site.hosts:
            test.assertEqual(run(f"ip -n {host.namespace} route show default"), "")
        self.code = shutil.copytree(EXAMPLE, self.folder / "code")
        # Without this file, Ray asks the clouds' metadata services where it runs, even if it reports nothing.
        (self.folder / "ray_bootstrap_config.yaml").write_text("{}")
        self.token = secrets.token_hex(32)
        self.variables = {
            "HOME": str(self.folder),
            "PATH": os.pathsep.join([str(Path(os.environ["LIBRARIES_PYTHON"]).parent), os.environ["PATH"]]),
            "TMPDIR": str(self.folder),
        }

    def muster(self, *arguments):
        # The hosts' own token is for launchers on several nodes.
        return ["env", "-u", "MUSTER_TOKEN", "-C", self.code, MUSTER, *arguments]

    def driver(self, name="job"):
        """Return the command of a driver that pauses during its second save, with its files in a new folder."""
        folder = self.folder / name
        folder.mkdir()
        return ["python", PROGRAMS / "paused.py", folder, "train.py", "--checkpoint", folder / "checkpoint.pt"]

    def wait_for_pause(self, process, name="job"):
        """Return the paused driver's report, or None if ``process`` ends first."""
        self.site.wait_until(lambda: self.site.read(f"{name}/paused") or process.poll() is not None)
        return json.loads(self.site.read(f"{name}/paused") or "null")

    def release(self, name="job"):
        (self.folder / name / "continue").touch()


class Cluster(Machines):
    """A secure cluster with a coordinator, two workers and a host that has not joined."""

    def __init__(self, test):
        super().__init__(test, num_hosts=4)
        self.login, *self.workers, self.spare = self.site.hosts
        self.address = f"{self.login.address()}:4600"
        coordinator = self.muster("coordinator", f"--listen={self.address}", f"--data={self.folder}/data", LONG_DETECT)
        self.login.start(*coordinator, **self.variables)
        self.site.wait_until(lambda: "muster token create" in self.login.log())
        create = self.muster("token", "create", "--role=worker", "--uses=3")
        self.login.call("sh", "-c", '"$@" > token', "sh", *create, **self.variables)
        for host in self.workers:
            self.join(host)

    def join(self, host):
        options = [f"--join={self.address}", f"--token-file={self.folder}/token", "--run-as=worker"]
        host.start(*self.muster("worker", *options, f"--name={host.name}"), **self.variables)

    def call(self, *arguments, **variables):
        return self.login.call(*self.muster(*arguments), **self.variables, **variables)

    def submit(self, *driver, options=()):
        """Submit the job, and return a process that waits for it."""
        submit = ["submit", "--name=job", "--nodes=2", "--secret=RAY_AUTH_TOKEN", UNTIL_DRIVER_EXITS, *options, *LAUNCH]
        self.call(*submit, *driver, RAY_AUTH_TOKEN=self.token)
        return self.login.start(*self.muster("wait", "job"), **self.variables)

    def logs(self):
        return self.call("logs", "job")


class RayTest(SiteTest):
    def assert_trained(self, machines, num_ranks, name="job"):
        state = torch.load(machines.folder / name / "checkpoint.pt")
        self.assertEqual(state["step"], 200)
        # A sum of two gradients does not depend on their order, so the results are bitwise identical.
        torch.testing.assert_close(state["model"], reference(num_ranks), rtol=0, atol=0)

    def assert_no_daemons(self, hosts):
        self.assertEqual([programs_on(host) for host in hosts], [[] for _ in hosts])

    def test_actors_all_reduce_and_the_job_completes_with_its_driver(self):
        cluster = Cluster(self)
        report = cluster.wait_for_pause(cluster.submit(*cluster.driver()))
        self.assertTrue(report, cluster.logs())
        self.assertEqual(report["nodes"], [host.name for host in cluster.workers])
        for host in cluster.workers:
            programs = "\n".join(programs_on(host))
            self.assertIn("ray::Trainer", programs)
            self.assertNotIn(cluster.token, programs)

        # Only the job's token opens its cluster.
        status = ["sh", "-c", 'ray status --address "$0"; echo "exit code $?"', report["address"]]
        self.assertIn("exit code 0", cluster.spare.call(*status, **cluster.variables, RAY_AUTH_TOKEN=cluster.token))
        refusal = cluster.spare.call(*status, **cluster.variables, RAY_AUTH_MODE="disabled")
        self.assertIn("AuthenticationError", refusal)

        cluster.release()
        self.assertEqual(cluster.login.wait(), 0, cluster.logs())
        self.assertIn("Usage stats collection is disabled", cluster.logs())
        self.assertNotIn("resumed", cluster.logs())
        self.assert_trained(cluster, num_ranks=2)
        self.assert_no_daemons(cluster.workers)

    def test_job_fails_with_the_exit_code_of_its_driver(self):
        machines = Machines(self, num_hosts=2)
        driver = "import sys, train; train.ray.init(); train.start_trainers(num_nodes=2); sys.exit(7)"
        hosts = machines.site.hosts
        hosts[0].call("ray", "get-auth-token", "--generate", **machines.variables)
        step = {
            "SLURM_JOB_ID": "7",
            "SLURM_STEP_ID": "0",
            "SLURM_STEP_NUM_TASKS": "2",
            "SLURM_STEP_NODELIST": ",".join(host.address() for host in hosts),
            "SLURM_LOCALID": "0",
        }
        options = [LONG_DETECT, "--nodes=2", UNTIL_DRIVER_EXITS, "--max-restarts=0"]
        command = machines.muster("run", *options, *LAUNCH, "python", "-c", driver)
        for host in hosts:
            state = str(machines.folder / "state")
            host.start(*command, **machines.variables, **step, SLURM_PROCID=str(host.number), MUSTER_STATE=state)
        self.assertEqual([host.wait() for host in hosts], [7, 7], machines.site.logs())
        self.assert_no_daemons(hosts)

    def test_job_without_a_token_starts_no_cluster(self):
        machines = Machines(self, num_hosts=1)
        (host,) = machines.site.hosts
        command = machines.muster("run", LONG_DETECT, "--nodes=1", *LAUNCH, "python", "train.py")
        host.start(*command, **machines.variables, RAY_AUTH_MODE="disabled")
        self.assertEqual(host.wait(), 1, host.log())
        self.assertIn("no authentication token was found", host.log())
        self.assert_no_daemons([host])

    def test_two_jobs_on_one_machine_stay_apart(self):
        machines = Machines(self, num_hosts=1)
        (host,) = machines.site.hosts
        launchers = {}
        for name in ("first", "second"):
            driver = machines.driver(name)
            command = machines.muster("run", LONG_DETECT, f"--name={name}", "--nodes=1", *LAUNCH, *driver)
            # With equal tokens, authentication cannot be what separates the jobs.
            launchers[name] = host.start(*command, **machines.variables, RAY_AUTH_TOKEN=machines.token)
        reports = [machines.wait_for_pause(launcher, name) for name, launcher in launchers.items()]
        self.assertTrue(all(reports), host.log())
        self.assertEqual([report["nodes"] for report in reports], [[host.name], [host.name]])
        self.assertNotEqual(reports[0]["address"], reports[1]["address"])

        # The second job still has to train after the first has ended.
        for name, launcher in launchers.items():
            machines.release(name)
            self.assertEqual(launcher.wait(TIMEOUT_S), 0, host.log())
            self.assert_trained(machines, num_ranks=1, name=name)
        self.assert_no_daemons([host])
        # A plain `ray.init()` would connect to the address in this file.
        self.assertFalse((machines.folder / "ray/ray_current_cluster").exists())

    def lose_a_machine(self, is_head):
        """Destroy a machine while the driver saves step 100, and return the job's log."""
        cluster = Cluster(self)
        report = cluster.wait_for_pause(cluster.submit(*cluster.driver(), options=["--max-restarts=0"]))
        self.assertTrue(report, cluster.logs())
        (victim,) = [host for host in cluster.workers if (host.name == report["head"]) == is_head]
        victim.power_off()
        cluster.release()
        cluster.join(cluster.spare)
        self.assertEqual(cluster.login.wait(), 0, cluster.logs())
        self.assertIn(f"{cluster.spare.name} joined", cluster.logs())
        self.assert_trained(cluster, num_ranks=2)
        self.assert_no_daemons([*cluster.workers, cluster.spare])
        return cluster.logs()

    def test_job_resumes_after_losing_the_head(self):
        self.assertIn("resumed at step 50", self.lose_a_machine(is_head=True))

    def test_job_resumes_after_losing_the_other_machine(self):
        self.assertIn("resumed at step 100", self.lose_a_machine(is_head=False))
