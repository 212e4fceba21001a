"""Tests that the members of replica groups keep the variables of their loop."""

from group_support import GroupTest

_SCRIPT = """
import os, muster, torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
mesh = init_device_mesh("cpu", (2,))
model = torch.nn.Linear(2, 2)
fully_shard(model, mesh=mesh)
model.scale = 1.0
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = muster.Run(model, optimizer, data_mesh=mesh)
started = count = first_count = 0
for step in run.steps(torch.utils.data.TensorDataset(torch.ones(8, 2)), batch_size=8, epochs=8):
    started += 1
    for (inputs,) in step:
        if run.step == 3 and run.is_first and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), 9)
        (model(inputs).square().mean() * model.scale).backward()
    optimizer.step()
    model.scale *= 0.5
    count += 1
    if run.is_first:
        first_count += 1
if run.is_first:
    print("result", started, count, first_count, 1 / model.scale)
"""


class GroupVariablesTest(GroupTest):
    def test_variables_survive_a_kill_of_the_first_member(self):
        for groups in (1, 2):
            with self.subTest(groups=groups):
                output = self.run_groups(folder := self.folder(main=_SCRIPT), groups=groups)
                self.assertTrue((folder / "killed").exists())
                self.assertIn("result 8 8 8 256.0", output)
                self.assertNotIn("falling back", output)
