"""Tests the commands that use the checkpoint of a replica group."""

import subprocess

import pytest
from group_support import VARIABLES, GroupTest, group_python
from launcher import MUSTER

PROGRAM = """
import os
import muster, torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

torch.manual_seed(0)
model, mesh = torch.nn.Linear(4, 3), None
if os.environ.get("SHARDED", "1") == "1":
    mesh = init_device_mesh("cpu", (int(os.environ["WORLD_SIZE"]),))
    fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters())
run = muster.Run(model, optimizer, data_mesh=mesh)
for step in run.steps(torch.randn(48, 4), batch_size=12, count=int(os.environ["STEPS"])):
    optimizer.zero_grad()
    for batch in step:
        model(batch).square().mean().backward()
    optimizer.step()
run.export("expected.safetensors")
"""


@pytest.mark.full
class CheckpointTest(GroupTest):
    def test_checkpoint_is_exported_and_resumes_only_in_a_group(self):
        folder = self.folder()
        (folder / "main.py").write_text(PROGRAM)
        self.run_groups(folder, STEPS="2")
        (checkpoints,) = {path.parent for path in folder.rglob("step-*-position.001-*")}

        def export(*arguments, code=0):
            result = subprocess.run([MUSTER, "export", checkpoints, *arguments], cwd=folder, capture_output=True)
            self.assertEqual(result.returncode, code, result.stderr)
            return result.stderr.decode()

        def assert_exported(name):
            self.assertEqual((folder / name).read_bytes(), (folder / "expected.safetensors").read_bytes())

        command = [group_python(), "main.py"]
        launcher = self.launch(folder, "--nproc=1", "--shards=2", command=command, STEPS="4", SHARDED="0", **VARIABLES)
        self.assertNotEqual(launcher.wait(), 0)
        self.assertIn("resume it with --group-size 2", launcher.read())

        export("dcp", "--dcp")
        assert_exported("dcp/model.safetensors")
        self.assertIn(b"optimizer.state.weight.exp_avg", (folder / "dcp/optimizer.safetensors").read_bytes())
        self.assertIn("does not exist yet", export("dcp", "--dcp", code=2))

        self.assertRegex(self.run_groups(folder, size=3, STEPS="4"), "(?i)resum.* step 2")
        self.assertIn("at step 4", export("merged.safetensors"))
        assert_exported("merged.safetensors")
