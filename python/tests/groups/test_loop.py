"""The features and errors of ``muster.Run`` in a replica group."""

import json
import subprocess
import unittest
from unittest import mock

import muster
import pytest
import torch
from faults import Faults
from group_support import HERE, VARIABLES, GroupTest, group_python
from launcher import MUSTER
from muster._checks.unsaved import UnsavedState
from muster._checks.warnings import Warnings
from muster._groups.loss_scaling import LossScaler
from muster._groups.results import merge_reports
from muster._groups.state import GroupState
from muster._results import Results
from sharded_case import result

SETUP = """
import muster, os, torch, unittest
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
mesh, position = init_device_mesh("cpu", (2,)), int(os.environ["RANK"])
model, data = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), torch.randn(8, 2)
model.register_buffer("count", torch.zeros(()))
"""

REFUSED = """
from muster._warnings import Refusal

def refuses(message, *parts, data=data, batch_size=4, **options):
    with unittest.TestCase().assertRaisesRegex((TypeError, ValueError, Refusal, SystemExit), message):
        next(muster.Run(*parts, **options).steps(data, batch_size, epochs=1))

refuses("mesh of size 1 leaves out member 1", model, data_mesh=init_device_mesh("cpu", (1,)))
refuses("uses DistributedDataParallel.*data_mesh", nn.parallel.DistributedDataParallel(nn.Linear(2, 2)))
refuses("holds the whole model.*data_mesh", nn.Linear(2, 2))
refuses("GradScaler", model, torch.amp.GradScaler("cpu"))
container = torch.optim.Optimizer(model.parameters(), {})
container.optimizers = [torch.optim.AdamW(model.parameters())]
refuses("wraps AdamW, whose state a restart would lose", model, container)
grid = init_device_mesh("cpu", (1, 2), mesh_dim_names=("dp", "tp"))
refuses("does not average", fully_shard(nn.Linear(2, 2), mesh=grid["dp"]), data_mesh=grid["tp"])
fully_shard(model, mesh=mesh)
refuses("uses FSDP.*data_mesh=mesh", model)
refuses("must be a DeviceMesh", model, data_mesh="dp")
refuses("different training data", model, data_mesh=mesh, data=data + position)
refuses("different seeds", model, data_mesh=mesh, seed=position)
run = muster.Run(nn.Linear(2, 2))
torch.distributed.barrier()
torch.distributed.destroy_process_group()
for call in (lambda: run.export("weights.safetensors"), lambda: muster.Run(nn.Linear(2, 2))):
    unittest.TestCase().assertRaisesRegex(RuntimeError, "needs the default process group", call)
raise SystemExit("all were refused")
"""

UNFROZEN = """
policy = torch.distributed.fsdp.MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.float32)
for module in (model[0].requires_grad_(False), model):
    fully_shard(module, mesh=mesh, mp_policy=policy)
run = muster.Run(model, data_mesh=mesh, unfreeze=model[0])
for step in run.steps(data, 4, count=2):
    for batch in step:
        model(batch).square().mean().backward()
        if run.step:
            print("reduced to", model[0].weight.grad.dtype)
    model.requires_grad_()
"""

CLIPPED = """
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, get_total_norm

def try_clipping():
    get_total_norm([parameter.grad for parameter in model.parameters()])
    for clip in (clip_grad_norm_, clip_grad_value_):
        for foreach in (True, False):
            with unittest.TestCase().assertRaisesRegex(RuntimeError, "inner loop clips the gradient of 0.weight"):
                clip(model.parameters(), 1.0, foreach=foreach)
"""

UNEVEN = """
import copy
plain = copy.deepcopy(model)
fully_shard(model, mesh=mesh)
run = muster.Run(model, data_mesh=mesh)
for step in run.steps(data[:7], batch_size=7, count=1):
    for batch in step:
        model(batch).square().mean().backward()
    plain(data[:7]).square().mean().backward()
    torch.testing.assert_close(model[0].weight.grad.full_tensor(), plain[0].weight.grad)
    print("the gradients match")
"""

OWN_STAGES = """
model = nn.ModuleDict({str(position): nn.Sequential(nn.Linear(2, 2), nn.Dropout())})
for step in muster.Run(model).steps(data, 4, count=1):
    for batch in step:
        model[str(position)](batch).mean().backward()
"""

# The changes to `program`, by the error that they cause.
MISTAKES = {
    "changed the buffer count": {"inner": "model.count += 1"},
    "has not reduced the gradients": {"before": "model.set_requires_gradient_sync(False)"},
    "changed before the inner loop": {"before": "optimizer.step()"},
    "disagree on run.state": {"after": "run.state['position'] = position"},
    "different copies of 1.weight": {"sharded": "model[0]"},
    "step.weigh was called after backward": {"inner": "step.weigh(3)"},
    r"run\.stop\(\)": {"after": "break"},
}


def program(setup="", sharded="model", before="", inner="", after=""):
    return f"""{SETUP}
{setup}
fully_shard({sharded}, mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, data_mesh=mesh)
for step in run.steps(data, 4, count=3):
    {before}
    for batch in step:
        model(batch).square().mean().backward()
        {inner}
    optimizer.step()
    {after}
print("finite:", model[1].weight.full_tensor().isfinite().all().item())
"""


class LoopTest(GroupTest):
    def assert_one_error(self, main, message, *options, rank=r"\d"):
        folder = self.folder(main=main)
        output = self.run_groups(folder, *options, code=1)
        self.assertRegex(output, message)
        self.assertRegex(output, f"(?m)^job failed.*rank {rank} ")
        # The summary does not repeat an error that is on the screen.
        shown = subprocess.check_output([MUSTER, "logs", "job", "--events", "--local", f"--state={folder}/state"])
        self.assertRegex(json.loads(shown.splitlines()[-1])["reason"], message)
        self.assertNotIn("resuming", output)
        self.assertEqual(output.count("job failed"), 1, output)
        self.assertNotIn(" ERROR ", output)

    @pytest.mark.full
    def test_features_match_an_unsharded_model_and_survive_kills(self):
        reference = self.folder()
        folder = self.folder()
        self.run_groups(reference, groups=2, script=[HERE / "feature_loop.py", reference])
        lengths = {"dataset": 12, "loader": 11, "iterable": 11, "stream": 8}
        rows = {name: list(range(length)) for name, length in lengths.items()}
        self.assertEqual(json.loads(result(reference)[1]), {"steps": 8, "shift": 4, "rate": 0.01 / 2**8, **rows})

        faults = Faults(folder)
        faults.arm("kill program", "clip", position=1, step=6)
        self.run_groups(folder, script=[HERE / "feature_loop.py", folder])
        self.assertEqual((len(faults.victims()), faults.recomputed_steps()), (1, set()))
        self.assertEqual(result(folder), result(reference))

    def test_pipeline_has_the_weights_and_metrics_of_the_whole_model(self):
        self.assertIn("the pipeline matches", self.run_groups(self.folder(), script=[HERE / "staged_loop.py"]))

    @pytest.mark.full
    def test_stages_have_their_own_dropout_masks(self):
        output = self.run_groups(self.folder(), size=4, script=[HERE / "dropout_loop.py"])
        self.assertIn("the masks are independent", output)
        self.assertNotIn("warning:", output)
        self.assertIn("dropout masks can be equal", self.run_groups(self.folder(main=SETUP + OWN_STAGES)))

    def test_stock_clipping_is_refused_only_in_the_inner_loop(self):
        main = program(CLIPPED, inner="try_clipping()", after="clip_grad_norm_(model.parameters(), 1.0)")
        self.assertIn("finite: True", self.run_groups(self.folder(main=main)))

    def test_mixed_precision_applies_to_an_unfrozen_module(self):
        self.assertIn("reduced to torch.float32", self.run_groups(self.folder(main=SETUP + UNFROZEN)))

    def test_batch_need_not_be_a_multiple_of_the_members(self):
        output = self.run_groups(self.folder(main=SETUP + UNEVEN), groups=2)
        self.assertIn("global batch of 7 samples: 2 shards of 3 or 4", output)
        self.assertIn("the gradients match", output)

    def test_unsupported_programs_are_refused_before_training(self):
        self.assert_one_error(SETUP + REFUSED, "all were refused")

    @pytest.mark.full
    def test_mistakes_in_the_loop_fail_the_job(self):
        for message, changes in MISTAKES.items():
            with self.subTest(message):
                self.assert_one_error(program(**changes), message)

    @pytest.mark.full
    def test_error_of_one_member_is_not_reported_as_a_lost_peer(self):
        main = program(before="assert (run.step, position) != (1, 1), 'planted'")
        self.assert_one_error(main, "planted", "--no-shadows", rank=1)

    def test_bad_flags_print_one_line(self):
        for flags, message in [(["--nproc=3"], "not a multiple"), (["--nproc=2", "--shard-optimizer"], "conflicts")]:
            launcher = self.launch(self.folder(main=""), "--group-size=2", *flags, command=[group_python(), "main.py"])
            self.assertEqual(launcher.wait(), 2, launcher.read())
            self.assertRegex(launcher.read(), rf"\Aerror: .*{message}.*\n\Z")

    @pytest.mark.full
    def test_non_finite_gradient_leaves_a_checkpoint_for_only_this_experiment(self):
        setup = "model.bfloat16()[0].requires_grad_(False).bias.add_('OTHER' in os.environ); data = data.bfloat16()"
        inner = "if run.step == 2 and step.shard == 3 and 'NAN' in os.environ: model[1].weight.grad.mul_(torch.nan)"
        folder = self.folder(main=program(setup, inner=inner))
        output = self.run_groups(folder, code=1, NAN="1")
        self.assertIn("no float32 master weights", output)
        self.assertIn("step 3 was not applied: the gradient of shard 1 is not finite (NaN in 1.weight)", output)
        output = self.run_groups(folder, code=1, OTHER="1")
        self.assertRegex(output, "step 2 of another experiment.*different frozen weights")
        self.assertIn("finite: True", self.run_groups(folder))

    @pytest.mark.full
    def test_group_with_other_libraries_cannot_join(self):
        setup = """if '"in_first_group":false' in os.environ["MUSTER_PROGRAM_PLAN"]: torch.__version__ += ".1" """
        output = self.run_groups(self.folder(main=program(setup)), groups=2, code=1)
        self.assertIn("use the same PyTorch and hardware", output)

    @pytest.mark.full
    def test_sharded_model_needs_a_group_size(self):
        # Without --shards, the command reads the program, and refuses it before it starts.
        for options, code in (([], 2), (["--shards=2"], 1)):
            command = [group_python(), "main.py"]
            launcher = self.launch(self.folder(main=program()), "--nproc=2", *options, command=command, **VARIABLES)
            self.assertEqual(launcher.wait(), code, launcher.read())
            self.assertEqual(launcher.read().count("pass --group-size"), 1, launcher.read())


class InProcessTest(unittest.TestCase):
    def test_other_sharding_libraries_are_refused(self):
        for name, message in {"FullyShardedDataParallel": "FSDP1", "DeepSpeedEngine": "DeepSpeed"}.items():
            with self.assertRaisesRegex(TypeError, f"{message}.*fully_shard"):
                muster.Run(torch.nn.Sequential(type(name, (torch.nn.Module,), {})()))

    def test_change_outside_the_optimizers_state_is_named(self):
        changes = {
            "count": lambda values: values.update(count=1),
            "scale": lambda values: values.update(scale=0.5),
            "is_first": lambda values: values.update(is_first=False),
            "average": lambda values: values["average"].data.add_(0.3),
            "history": lambda values: values["history"]["norms"].append(1.0),
            "created": lambda values: values.update(created=torch.zeros(())),
        }
        for name, change in changes.items():
            model = torch.nn.Linear(2, 2)
            optimizer = torch.optim.AdamW(model.parameters(), torch.tensor(0.1))
            schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
            vars(optimizer).update(
                count=0, scale=torch.nan, is_first=True, average=torch.ones(2), history={"norms": []}
            )
            optimizer.aliases = [*model.parameters(), *optimizer.param_groups, optimizer.state]
            (state := GroupState([model, optimizer, schedule], reserve_bytes=0, unfreeze=())).open()
            unsaved = UnsavedState(state, [], Warnings())
            state.scans.begin_step()
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            schedule.step()
            with self.assertNoLogs("muster"):
                unsaved.end_step(())
            change(vars(optimizer))
            with self.assertLogs("muster") as logs:
                unsaved.end_step(())
            self.assertIn(f"warning: AdamW.{name} changed", logs.output[0])

    def test_indices_of_another_members_experts_are_ignored(self):
        results = [Results(weight=1, without_gradient=[stage], frozen=[stage]) for stage in range(2)]
        reports = [(stage, stage, b"", each.encode(1 << 10)) for stage, each in enumerate(results)]
        slices, _ = merge_reports(reports, num_slices=2, stage=0)
        self.assertEqual([(last.without_gradient, last.frozen) for (last,) in slices], [([0], [0])] * 2)

    def test_weight_that_cannot_be_applied_is_an_error(self):
        self.addCleanup((scaler := LossScaler(lambda weight: [weight, 1])).close)
        scaler.begin(mock.Mock(return_value=2))
        with self.assertRaisesRegex(RuntimeError, "not a pipeline schedule"):
            torch.ones(2, requires_grad=True).backward(torch.ones(2))
        for weight, has_gradients, message in [(2, True, "not a pipeline schedule"), (0, False, "skipped backward")]:
            scaler.begin(mock.Mock(return_value=weight))
            with self.assertRaisesRegex(RuntimeError, message):
                scaler.end(has_gradients)
