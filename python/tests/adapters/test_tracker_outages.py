"""Tests the real MLflow and W&B clients against a mock server that is down, or has deleted the job's run."""

import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from replay_case import ReplayCase
from tracker_server import TrackerServer
from warm_python import warm_python

# Each outage lasts until all of its steps are done, so a call that waits for the server never returns.
MLFLOW_SCRIPT = """
import time, muster, mlflow, torch
from tracker_server import TrackerServer

server = TrackerServer()
client = mlflow.MlflowClient(server.url)
run_id = client.create_run("1").info.run_id
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, shards=1)
outages = ["unavailable", "closing", "silent"]
operations = []
waited = 0
for step in run.steps(torch.ones(8, 2), batch_size=8, count=90):
    for rows in step:
        model(rows).mean().backward()
    optimizer.step()
    start = time.monotonic()
    if run.step % 30 == 0:
        server.set_outage(outages.pop())
        operations.append(client.log_param(run_id, "epochs", 2, synchronous=False))
    operations.append(client.log_metric(run_id, "loss", 1.0, step=run.step, synchronous=False))
    waited += time.monotonic() - start
    if run.step % 30 == 29:
        server.set_outage(None)
        for operation in operations:
            operation.wait()
assert server.steps == set(range(90)), server.steps
assert waited < 20, "an outage must not cost a second in every step"
"""

WANDB_SCRIPT = """
import pathlib, sys, muster, torch, wandb

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, shards=1)
run.on_first(lambda: wandb.init(project="tests"))
for step in run.steps(torch.ones(8, 2), batch_size=8, count=int(sys.argv[1])):
    for rows in step:
        model(rows).mean().backward()
    optimizer.step()
    if run.is_first:
        wandb.log({"loss": 1.0})
pathlib.Path("id").write_text(wandb.run.id)
"""


@pytest.mark.skipif(not find_spec("mlflow"), reason="only the newest environment has the trackers")
class TrackerOutageTest(ReplayCase):
    def setUp(self):
        super().setUp()
        self.server = TrackerServer()
        self.addCleanup(self.server.server_close)
        self.addCleanup(self.server.shutdown)
        self.environment |= {
            "MLFLOW_DISABLE_TELEMETRY": "true",
            "WANDB_API_KEY": "0" * 40,
            "WANDB_BASE_URL": self.server.url,
            "WANDB_ERROR_REPORTING": "false",
            "WANDB_MODE": "online",
            "WANDB_X_DISABLE_MACHINE_INFO": "true",
            "WANDB_X_DISABLE_STATS": "true",
            "no_proxy": "127.0.0.1",
        }

    def start(self, script, *arguments, **options):
        (self.directory / "train.py").write_text(script)
        command = warm_python("mlflow", "wandb"), "train.py", *arguments
        return self.muster("run", "--detect-ms=20000", "--", *command, **options)

    def wandb_id_after(self, num_steps, **options):
        self.server.requested_ids.clear()
        self.output = self.start(WANDB_SCRIPT, str(num_steps), **options)
        return (self.directory / "id").read_text()

    def test_training_continues_while_mlflow_is_down_and_loses_no_value(self):
        shutil.copy(Path(__file__).with_name("tracker_server.py"), self.directory)
        self.start(MLFLOW_SCRIPT)

    @pytest.mark.full
    def test_deleted_wandb_run_is_replaced_once(self):
        deleted = self.wandb_id_after(1)
        self.server.deleted[deleted] = 410
        successor = self.wandb_id_after(2)
        self.assertNotEqual(successor, deleted)
        self.assertIn(f"{deleted} was deleted", self.output)
        self.assertEqual(self.wandb_id_after(3), successor)
        self.assertEqual(self.server.requested_ids, {successor})

    @pytest.mark.full
    def test_another_machine_finds_the_successor_of_a_deleted_wandb_run(self):
        deleted = self.wandb_id_after(1)
        # The client retries this status until its timeout.
        self.server.deleted[deleted] = 409
        successor = self.wandb_id_after(2, WANDB_INIT_TIMEOUT="10")
        self.assertNotEqual(successor, deleted)
        shutil.rmtree(self.directory / "state/.trackers")
        self.assertEqual(self.wandb_id_after(3, WANDB_INIT_TIMEOUT="10"), successor)

    @pytest.mark.full
    def test_resume_logs_offline_while_wandb_is_down_and_keeps_its_run(self):
        first = self.wandb_id_after(1)
        self.server.set_outage("unavailable")
        offline = self.wandb_id_after(2, WANDB_INIT_TIMEOUT="2")
        self.assertIn("logging offline", self.output)
        self.server.set_outage(None)
        upload = re.search("run `(wandb sync .*)`", self.output)[1].split()
        subprocess.run([sys.executable, "-m", *upload], cwd=self.directory, env=self.environment, check=True)
        self.assertEqual(self.server.requested_ids, {offline})
        self.wandb_id_after(3)
        self.assertEqual(self.server.requested_ids, {first})
