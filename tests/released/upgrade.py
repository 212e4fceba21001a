"""Upgrade a cluster from the last release while a program and a built-in model train on it.

    PYTHONPATH=python/tests python tests/released/upgrade.py OLD_BINARY OLD_CHECKOUT/python NEW_BINARY

The interpreter needs PyTorch. The program keeps the old Python package, which users upgrade last.
"""

import argparse
import json
import socket
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from local_cluster import Cluster, private_environment, wait_until

DIGITS = Path(__file__).resolve().parents[2] / "examples/digits/job.toml"
NUM_STEPS = 4000
WORKERS = ("a", "b")
PROGRAM = f"""
import os, time
import muster, torch

torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(64, 8), torch.randn(64, 1))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.Adam(model.parameters())
run = muster.Run(model, optimizer, shards=2)
for step in run.steps(data, batch_size=16, epochs={NUM_STEPS // 4}):
    for inputs, targets in step:
        (model(inputs) - targets).square().mean().backward()
    optimizer.step()
    if os.path.exists("../slow"):
        time.sleep(0.1)
"""


def free_addresses(count: int) -> dict[int, str]:
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return {member: f"127.0.0.1:{server.getsockname()[1]}" for member, server in enumerate(servers, start=1)}


def steps(cluster: Cluster) -> dict[str, int]:
    """Return the step of each running job. The command fails while the coordinators have no leader."""
    jobs = map(json.loads, cluster.run("ps", "--json", code=None).splitlines())
    return {job["job"]: job["step"] for job in jobs if job.get("state") == "running"}


def wait_for_progress(cluster: Cluster, stage: str) -> None:
    """Wait until both jobs have run ten more steps."""
    first: dict[str, int] = {}

    def has_progressed() -> bool:
        current = steps(cluster)
        return sum(step >= first.setdefault(job, step) + 10 for job, step in current.items()) == 2

    wait_until(has_progressed, cluster.logs)
    print(f"{stage}: {steps(cluster)}", flush=True)


def submit_program(cluster: Cluster, name: str) -> None:
    cluster.run("submit", f"--name={name}", "--nproc=1:2", "--", sys.executable, "program.py")


def outcome(cluster: Cluster, job: str) -> dict[str, Any]:
    return json.loads(cluster.run("wait", job, "--json", code=None).splitlines()[-1])


def upgrade(cluster: Cluster, folder: Path, old: Path, new: Path) -> None:
    addresses = free_addresses(3)
    members = {number: cluster.start_member(number, addresses, folder / f"member-{number}") for number in addresses}
    for name in WORKERS:
        cluster.start_worker(name, "--devices=2", muster=[old], MUSTER_STATE=str(folder / name))
    submit_program(cluster, "undisturbed")
    expected = outcome(cluster, "undisturbed")

    (folder / "slow").touch()
    submit_program(cluster, "program")
    cluster.run("submit", DIGITS, "--set=train.epochs=100000", "--set=workers.max=2")
    wait_for_progress(cluster, "before")
    for number, member in members.items():
        member.process.terminate()
        member.process.wait()
        cluster.start_member(number, addresses, folder / f"member-{number}", muster=[new])
        wait_for_progress(cluster, f"coordinator {number}")
    for name in WORKERS:
        cluster.workers[name].terminate()
        cluster.workers[name].wait()
        cluster.start_worker(name, "--devices=2", muster=[new], MUSTER_STATE=str(folder / name))
        wait_for_progress(cluster, f"worker {name}")
    cluster.muster = [new]
    wait_for_progress(cluster, "client")

    (folder / "slow").unlink()
    cluster.run("cancel", "digits")
    digits = outcome(cluster, "digits")
    program = outcome(cluster, "program")
    assert digits["steps_run"] == digits["step"], digits
    assert program["steps_run"] == program["step"] == NUM_STEPS, program
    for key in ("state", "arena_hash", "optimizer_hash", "trace"):
        assert program[key] == expected[key], (program, expected)
    print(f"no step was repeated, and the program's hash is the undisturbed one, {program['arena_hash'][:12]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("old_binary", "old_package", "new_binary"):
        parser.add_argument(name, type=lambda text: Path(text).resolve())
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        project = folder / "project"
        project.mkdir()
        (project / "program.py").write_text(PROGRAM)
        environment = private_environment(folder, PYTHONPATH=str(options.old_package))
        with Cluster([options.old_binary], environment, cwd=project) as cluster:
            upgrade(cluster, folder, options.old_binary, options.new_binary)


if __name__ == "__main__":
    main()
