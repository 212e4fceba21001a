"""A small job that trains slowly until the file ``stop`` exists, for tests of launchers.

With the variable ``STEPS``, it trains that many steps at full speed instead.
"""

import hashlib

from hosts import SiteTest

PROGRAM = """
import os, socket, time
import muster, torch

torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(120, 4), torch.randn(120, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
run = muster.Run(model, optimizer)
for step in run.steps(data, batch_size=24, count=int(os.environ.get("STEPS", 10**6))):
    for x, y in step:
        (model(x) - y).pow(2).mean().backward()
    optimizer.step()
    with open("steps", "a") as file:
        file.write(f"{socket.gethostname()} {os.getpid()} {run.step}\\n")
    if os.path.exists("stop"):
        run.stop()
    elif "STEPS" not in os.environ:
        print("trained", flush=True)
        time.sleep(0.5)
run.export("model.safetensors")
if run.is_first:
    with open("num-steps", "w") as file:
        file.write(str(run.step))
"""


def records(site, host=None):
    """Return the process id and the number of each step that one host, or any host, has trained."""
    lines = [line.split() for line in site.read("steps").splitlines()]
    return [(int(pid), int(step)) for name, pid, step in lines if host is None or name == host.name]


def wait_for_steps(site, *hosts):
    """Wait until each of the hosts has trained several more steps."""
    targets = {host: len(records(site, host)) + 4 for host in hosts}
    site.wait_until(lambda: all(len(records(site, host)) >= targets[host] for host in hosts))


def wait_for_ranks(site, hosts, count):
    """Wait until `count` of the hosts have trained several steps, check that no other has, and return them."""
    site.wait_until(lambda: sum(len(records(site, host)) >= 4 for host in hosts) >= count)
    training = [host for host in hosts if records(site, host)]
    assert len(training) == count, site.logs()
    return training


def model_hash(folder):
    return hashlib.sha256((folder / "model.safetensors").read_bytes()).hexdigest()


class PacedJobTest(SiteTest):
    def assert_no_step_was_lost(self, site):
        newest = 0
        for _, step in records(site):
            # A program records a step before that step is complete on all ranks.
            self.assertGreaterEqual(step, newest - 1, site.logs())
            newest = max(newest, step)

    def assert_model_is_undisturbed(self, site):
        folder = self.folder(main=PROGRAM)
        reference = self.launch(folder, "--shards=8", OMP_NUM_THREADS="1", STEPS=site.read("num-steps"))
        self.assertEqual(reference.wait(), 0, reference.read())
        self.assertEqual(model_hash(site.folder), model_hash(folder))
