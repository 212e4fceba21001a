"""Replica groups that do their own data parallelism, against the same loop under torchrun."""

import subprocess

import pytest
import torch
from faults import Faults
from group_support import HERE, VARIABLES, GroupTest, group_python
from launcher import MUSTER
from muster._groups import file_format
from torch.testing import assert_close

LOOP = HERE / "parallel_loop.py"

SETUP = """
import muster, os, torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
mesh, position = init_device_mesh("cpu", (2,)), int(os.environ["RANK"])
model = forward = nn.Linear(2, 2)

class Average:
    def __init__(self):
        self.values = torch.zeros(2)
    def state_dict(self):
        return vars(self)
    def load_state_dict(self, state):
        vars(self).update(state)
"""

POWER_SGD = """
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
forward = nn.parallel.DistributedDataParallel(model)
forward.register_comm_hook(PowerSGDState(None), powerSGD_hook)
"""
DDP = "forward = nn.parallel.DistributedDataParallel(model)"

# The arguments of `assert_fails`, by the error that they cause.
MISTAKES = {
    "--allow stateful-hook": {"setup": POWER_SGD},
    "different copies of weight": {},
    "clip after averaging": {"after": "run.clip_grad_norm_(model.parameters(), 1.0)"},
    "state of Average changed before the end": {"setup": DDP, "inner": "average.values += batch[0]"},
    "ranks disagree on run.state": {"setup": DDP, "after": "average.values += run.is_first", "groups": 2},
    "groups disagree on the state": {
        "setup": DDP,
        "after": "average.values += position + run.in_first_group",
        "groups": 2,
    },
    "group disagree on run.state": {"setup": DDP, "after": "average.count = position"},
}


def program(setup="", inner="", after=""):
    return f"""{SETUP}
{setup}
optimizer = torch.optim.SGD(model.parameters(), 0.1)
average = Average()
run = muster.Run(model, optimizer, average, data_mesh=mesh)
for step in run.steps(torch.randn(8, 2), 4, count=50):
    for batch in step:
        forward(batch).square().mean().backward()
        {inner}
    {after}
    optimizer.step()
"""


class DataParallelTest(GroupTest):
    def stock(self, features):
        folder = self.folder()
        variables = VARIABLES | {"FEATURES": features, "STOCK": "1"}
        launcher = self.launch(folder, "--nproc=3", "--torchrun", command=[group_python(), str(LOOP)], **variables)
        self.assertEqual(launcher.wait(), 0, launcher.read())
        return torch.load(folder / "result.pt")

    def train(self, features, *options, kills=(), folder=None, size=3, shards=1, **settings):
        """Return each member's final state, and the output. ``kills`` has points and steps."""
        folder = folder or self.folder()
        faults = Faults(folder)
        for point, step in kills:
            faults.arm("kill program", point, position=1, step=step)
        settings |= {"FEATURES": features, "script": [LOOP]}
        output = self.run_groups(folder, *options, size=size, shards=shards, **settings)
        self.assertEqual(len(faults.victims()), len(kills), output)
        self.assertNotIn("falling back", output)
        return torch.load(folder / "result.pt"), output

    def check(self, features):
        undisturbed, output = self.train(features)
        self.assertNotRegex(output, "(?m)^(\\[\\d+\\] )?warning: (?!batch normalization)")
        # Three terms are summed in another order.
        assert_close(undisturbed, self.stock(features), rtol=0, atol=2e-6)
        assert_close(self.train(features, kills=[("clip", 2), ("forward", 4)])[0], undisturbed, rtol=0, atol=0)

    def test_ddp_keeps_its_bits_through_a_kill(self):
        assert_close(self.train("hidden", kills=[("clip", 2)])[0], self.train("hidden")[0], rtol=0, atol=0)

    @pytest.mark.full
    def test_ddp_matches_torchrun_with_each_option(self):
        for features in ("plain", "static,hook", "hidden,bucket_view,local_buffers,queue", "unused"):
            with self.subTest(features):
                self.check(features)

    @pytest.mark.full
    def test_compiled_ddp_matches_torchrun(self):
        self.check("compiled")

    @pytest.mark.full
    def test_no_sync_changes_no_bit(self):
        for features in ("hook,bucket_view", "unused"):
            assert_close(self.train(f"{features},no_sync")[0], self.train(features)[0], rtol=0, atol=0)

    @pytest.mark.full
    def test_result_does_not_depend_on_the_number_of_groups(self):
        expected, output = self.train("local_buffers", size=2, shards=3)
        self.assertIn("span one of the 3 shards", output)
        self.assertEqual(expected[0]["layers.1.num_batches_tracked"], 6)
        result, _ = self.train("local_buffers", size=2, shards=3, groups=2, kills=[("forward", 3)])
        assert_close(result, expected, rtol=0, atol=0)

    @pytest.mark.full
    def test_queue_is_refused_with_several_shards(self):
        output = self.run_groups(self.folder(), script=[LOOP], FEATURES="queue", code=1)
        self.assertRegex(output, "changed the buffer module.queue.*--shards 1.*--allow averaged-buffer")

    @pytest.mark.full
    def test_reduce_scatter_optimizers_match_torchrun(self):
        for features in ("object", "subclass", "views"):
            with self.subTest(features):
                self.check(features)

    @pytest.mark.full
    def test_own_state_resumes_only_with_its_layout(self):
        for features in ("object", "subclass", "views"):
            with self.subTest(features):
                folder = self.folder()
                self.train(features, folder=folder, size=2, STEPS="3")
                (path,) = folder.rglob("step-*3-position.001-*")
                shapes = [entry.values.shape for entry in file_format.read(str(path)).entries.values()]
                self.assertIn((6, 6), shapes)
                subprocess.run([MUSTER, "export", path.parent, folder / "weights.safetensors"], check=True)
                output = self.run_groups(folder, size=3, shards=1, script=[LOOP], FEATURES=features, code=1)
                self.assertIn("resume with the previous group size and layout", output)
                resumed, _ = self.train(features, folder=folder, size=2)
                assert_close(resumed, self.train(features, size=2)[0], rtol=0, atol=0)

    @pytest.mark.full
    def test_own_state_keeps_its_bits_through_a_kill(self):
        killed, _ = self.train("object", size=2, kills=[("forward", 3)])
        assert_close(killed, self.train("object", size=2)[0], rtol=0, atol=0)

    def assert_fails(self, message, groups=1, **changes):
        self.assertIn(message, self.run_groups(self.folder(main=program(**changes)), groups=groups, code=1))

    @pytest.mark.full
    def test_mistakes_fail_the_job(self):
        for message, arguments in MISTAKES.items():
            with self.subTest(message):
                self.assert_fails(message, **arguments)
