"""``muster check --group-size``."""

import json
import os
import subprocess

import pytest
import test_trainers
from group_support import HERE, ROOT, VARIABLES, GroupTest, group_python
from launcher import MUSTER, TIMEOUT_S

PROGRAM = """
import muster, torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
mesh = init_device_mesh("cpu", (2,))
model = fully_shard(nn.Sequential(nn.Dropout(), nn.Linear(4, 4)), mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters())
run = muster.Run(model, optimizer, data_mesh=mesh)
muster_local = ["count"]
count = 0
for step in run.steps(torch.randn(64, 4), batch_size=8, epochs=1):
    for batch in step:
        count += 1
        errors = model(batch).square()
        ({loss}).backward()
    optimizer.step()
"""


class CheckTest(GroupTest):
    def check(self, *options, loss="errors.mean()", script=("main.py",), modules=(), code=0):
        folder = self.folder(main=PROGRAM.format(loss=loss))
        options = ["--group-size=2", "--shards=2", "--steps=5", "--json", *options]
        command = [MUSTER, "check", *options, "--", group_python(*modules), *script]
        variables = os.environ | VARIABLES
        result = subprocess.run(
            command, cwd=folder, env=variables, capture_output=True, text=True, timeout=5 * TIMEOUT_S
        )
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        if code == 2:
            return result.stderr
        return {scenario["name"]: scenario for scenario in json.loads(result.stdout)["scenarios"]}

    def assert_all_pass(self, scenarios):
        self.assertEqual([scenario["result"] for scenario in scenarios.values()], ["passed"] * 5, scenarios)

    @pytest.mark.full
    def test_correct_program_passes(self):
        scenarios = self.check()
        self.assert_all_pass(scenarios)
        self.assertEqual(scenarios["ranks"]["description"], "on 2 replica groups")

    def test_ranks_must_form_groups(self):
        self.assertIn("--nproc 3 is not a multiple of --group-size 2", self.check("--nproc=3", code=2))

    @pytest.mark.full
    def test_example_passes_as_an_elastic_group(self):
        self.assert_all_pass(self.check("--elastic-group", script=[ROOT / "examples/pytorch/llama.py"]))

    @pytest.mark.full
    def test_unsaved_counter_is_named(self):
        scenarios = self.check(loss="errors.mean() / count", code=1)
        self.assertEqual({scenarios[name]["result"] for name in ("ranks", "kills", "resume")}, {"failed"})
        self.assertRegex(scenarios["kills"]["variables"][0]["name"], r"^count on member \d")

    @pytest.mark.full
    def test_summed_loss_is_found_with_one_group(self):
        scenarios = self.check("--nproc=2", loss="errors.sum()", code=1)
        self.assertEqual(scenarios["ranks"]["result"], "skipped")
        self.assertIn("the loss is a sum over samples", scenarios["one_shard"]["cause"])

    def assert_trainer_passes(self, case):
        scenarios = self.check(script=[HERE / case.SCRIPT, "muster", '{"dropout": 0.1}'], modules=case.MODULES)
        self.assertEqual([scenarios[name]["result"] for name in ("ranks", "kills", "resume")], ["passed"] * 3)

    @pytest.mark.full
    def test_lightning_passes(self):
        self.assert_trainer_passes(test_trainers.LightningTest)

    @pytest.mark.full
    def test_transformers_passes(self):
        self.enterContext(test_trainers.simulated_gpus())
        self.assert_trainer_passes(test_trainers.TransformersTest)
