"""``--adapt --group-size`` refuses a trainer that it does not know, but not the updates of a correct program."""

import shlex

import pytest
from group_support import GroupTest, group_python

PRELUDE = """
import os, torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

def create_mesh():
    return init_device_mesh("cpu", (int(os.environ["WORLD_SIZE"]),))

def fit(model):
    optimizer = torch.optim.AdamW(model.parameters())
    for number in range(1, 6):
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        open(f"update-{number}", "w").close()
"""
SHARDED = "fit(fully_shard(nn.Linear(4, 4), mesh=create_mesh()))"
DDP = "create_mesh(); fit(nn.parallel.DistributedDataParallel(nn.Linear(4, 4)))"
LOCAL = "fit(nn.Linear(4, 4))"
CORRECT = """
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
mesh = create_mesh()
model = fully_shard(nn.Linear(4, 4), mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters())
assert get_optimizer_state_dict(model, optimizer)["state"]

# A known framework imports the package in the same way.
import muster
torch.distributed.barrier()
fit(nn.Linear(4, 4))

run = muster.Run(model, optimizer, data_mesh=mesh)
for step in run.steps(torch.randn(16, 4), batch_size=8, epochs=1):
    for batch in step:
        model(batch).square().mean().backward()
    optimizer.step()
fit(model)
"""


class UnknownTrainerTest(GroupTest):
    def assert_refused(self, program, num_updates=0, size=2):
        folder = self.folder(main=PRELUDE + program)
        output = self.run_groups(folder, "--adapt", size=size, shards=1, code=1)
        self.assertRegex(output, "does not know this program's trainer.*--torchrun.*docs/guides/own-trainer.md")
        self.assertNotIn("Traceback", output)
        self.assertEqual(len(list(folder.glob("update-*"))), num_updates)

    @pytest.mark.full
    def test_sharded_loop_is_refused_although_a_run_could_follow(self):
        self.assert_refused(f"import muster; {SHARDED}")

    def test_ddp_loop_is_refused_by_its_collectives(self):
        self.assert_refused(f"import muster; {DDP}", num_updates=1)

    @pytest.mark.full
    def test_ddp_loop_without_a_framework_is_refused_at_once(self):
        self.assert_refused(DDP)

    def test_plain_loop_in_a_group_of_one_is_refused(self):
        self.assert_refused(LOCAL, size=1)

    def test_updates_before_and_after_the_run_are_allowed(self):
        folder = self.folder(main=PRELUDE + CORRECT, other=PRELUDE + LOCAL)
        python = shlex.quote(str(group_python()))
        script = f"{python} other.py && {python} main.py && {python} other.py"
        self.run_groups(folder, "--adapt", shards=1, python="sh", script=("-c", script))
