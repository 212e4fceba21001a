"""Tests the checks for duplicate data in replica groups, whose members have a ``RANK`` within their group."""

import pytest
from group_support import GroupTest

_SCRIPT = """
import itertools, os, muster, torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
mesh = init_device_mesh("cpu", (2,))
model = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Dropout(0.5))
fully_shard(model, mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
def read(first, stride):
    for number in range(first, 400, stride):
        ids = torch.arange(4 * number, 4 * number + 4)
        yield ids[:, None] / 400 + 0.01 * torch.randn(4, 1), ids
by_member = lambda *_: read(mesh.get_local_rank(), 2)
batches = {batches}
run = muster.Run(model, optimizer, data_mesh=mesh)
for step in run.steps({data}, count=8):
    for batch in step:
        inputs, ids = next(batches) if batches else batch
        model(inputs).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.full
class DuplicatesInGroupsTest(GroupTest):
    def train(self, groups, code, data="None", batches="None"):
        return self.run_groups(self.folder(main=_SCRIPT.format(data=data, batches=batches)), groups=groups, code=code)

    def test_stream_that_only_the_members_divide_is_refused(self):
        self.assertIn("same samples in batch[1]", self.train(groups=2, code=1, data="muster.Stream(by_member)"))
        self.assertNotIn("duplicates", self.train(groups=2, code=0, data="muster.Stream(read)"))

    def test_own_iterator_is_refused_unless_one_group_divides_it(self):
        divided = "iter(list(by_member()))"
        self.assertIn("advances batches", self.train(groups=2, code=1, batches=divided))
        self.assertIn("advances batches", self.train(groups=1, code=1, batches="read(0, 1)"))
        self.assertNotIn("duplicates", self.train(groups=1, code=0, batches=divided))
