"""Elastic groups, whose results do not depend on the number of members."""

import unittest

import pytest
import torch
from faults import Faults
from group_support import HERE, VARIABLES, JobCluster, group_python
from muster._groups.elastic_support import optimizer_problems, rounds_by_position
from muster._state.optimizer_slots import ELEMENTWISE
from safetensors.torch import load_file
from sharded_case import ENDLESS, ShardedCase

NUM_SHARDS = 7

# Variants of the loop, and a part of the error for each.
REFUSED = {
    "replicated": "not pure FSDP",
    "branch": "micro-batches that use different parameters",
    "clip:nn.utils.clip_grad_norm_(model.parameters(), 1)": "clip with run.clip_grad_norm_",
    "clip:torch.randn_like(model.head.bias)": "random values for a sharded tensor",
    "clip:torch.distributed.all_reduce(torch.ones(1))": "all_reduce of floating-point values",
    "clip:loss_of(tokens, tokens).backward()": "outside the inner loop",
    "forward:torch.distributed.all_reduce(targets.sum())": "all_reduce in the inner loop",
    "backward:step.weigh(99)": "step.weigh after backward()",
    "backward:loss_of(tokens, tokens).backward()": "several backward passes",
    "backward:model.head.bias.sum().backward()": "uses head.bias outside",
    "backward:nn.utils.clip_grad_value_(model.parameters(), 1)": "using .grad in the inner loop",
}


def script(folder, steps, *variants):
    return [str(argument) for argument in (HERE / "elastic_loop.py", folder, steps, *variants)]


class ElasticTest(ShardedCase):
    def train(self, *variants, steps=4, folder=None, shards=NUM_SHARDS, **options):
        folder = folder or self.folder()
        self.run_groups(folder, "--elastic-group", shards=shards, script=script(folder, steps, *variants), **options)
        return folder

    def train_unsharded(self, *variants, steps=4, shards=NUM_SHARDS):
        folder = self.folder()
        command = [group_python(), *script(folder, steps, *variants)]
        launcher = self.launch(folder, "--nproc=1", f"--shards={shards}", command=command, **VARIABLES)
        self.assertEqual(launcher.wait(), 0, launcher.read())
        return folder

    def assert_close(self, *folders, tolerance):
        actual, expected = (load_file(folder / "weights.safetensors") for folder in folders)
        torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance)

    def assert_same(self, folder, reference):
        self.assert_close(folder, reference, tolerance=0)
        self.assertEqual((folder / "result").read_text(), (reference / "result").read_text())

    @pytest.mark.full
    def test_any_group_size_equals_the_unsharded_model(self):
        reference = self.train_unsharded()
        for groups, size in [(1, 1), (1, 2), (1, 3), (1, 4), (2, 2)]:
            with self.subTest(groups=groups, size=size):
                self.assert_same(self.train(groups=groups, size=size), reference)

    @pytest.mark.full
    def test_group_may_have_more_members_than_shards(self):
        self.assert_same(self.train(size=3, shards=2), self.train_unsharded(shards=2))

    @pytest.mark.full
    def test_shards_may_have_different_numbers_of_micro_batches(self):
        folder = self.train("micro-batches", size=2)
        self.assert_same(self.train("micro-batches", size=3), folder)
        # Without groups, a micro-batch is scaled and added with one rounding instead of two. An update is about 1e-2.
        self.assert_close(folder, self.train_unsharded("micro-batches"), tolerance=1e-5)

    @pytest.mark.full
    def test_shards_may_use_different_parameters_if_fsdp_reduces_all(self):
        variants = "branch", "forward:model.set_reduce_scatter_unused_params(True, recurse=False)"
        self.assert_same(self.train(*variants, steps=2), self.train_unsharded("branch", steps=2))

    @pytest.mark.full
    def test_exact_operations_on_sharded_tensors_are_allowed(self):
        variants = [
            "clip:assert model.head.bias.grad.isfinite().all()",
            "clip:nn.utils.clip_grad_value_(model.parameters(), 0.01)",
            "clip:run.state['bias'] = (model.head.bias.full_tensor() if mesh else model.head.bias).norm().item()",
        ]
        self.assert_same(self.train(*variants, steps=2), self.train_unsharded(*variants, steps=2))

    def test_mixed_precision_job_resumes_with_another_size(self):
        folder = self.train("bfloat16", size=3, steps=2)
        self.train("bfloat16", size=1, folder=folder)
        self.assertEqual(Faults(folder).recomputed_steps(), set())
        self.assert_same(folder, self.train("bfloat16", size=2))

    @pytest.mark.full
    def test_lone_group_shrinks_and_grows_back(self):
        faults = Faults(folder := self.folder())
        cluster = JobCluster(self, folder)
        (folder / "slow").touch()
        for name in "abcd":
            cluster.add_worker(name)
        settings = {"program.elastic_group": True, "workers.min": 2}
        cluster.submit([group_python(), *script(folder, ENDLESS)], groups=1, size=4, shards=NUM_SHARDS, **settings)
        # Before the commit, the smaller group computes the step. After it, that group needs the mean gradient.
        for number, point in enumerate(["backward", "clip"]):
            cluster.wait_until(lambda: faults.has_recovered(4))
            faults.arm("kill worker", point, position=number)
            cluster.wait_until(lambda number=number: len(faults.victims()) > number)
            _, failed_step, _ = faults.trace()[-1]
            cluster.wait_until(lambda step=failed_step: faults.trace()[-1][1] > step + 2 and faults.has_recovered(3))
            cluster.add_worker(f"new{number}")
        cluster.wait_until(lambda: faults.has_recovered(4))
        self.finish(cluster)
        self.assertEqual(faults.recomputed_steps(), set())
        self.assert_same(folder, self.train_unsharded(steps=(folder / "result").read_text().split()[0]))

    @pytest.mark.full
    def test_programs_that_depend_on_the_size_are_refused(self):
        for variant, message in REFUSED.items():
            with self.subTest(variant):
                self.assertIn(message, (self.train(variant, code=1) / "output").read_text())

    @pytest.mark.full
    def test_norm_counts_replicas_once_in_a_group_that_is_not_elastic(self):
        stock = "nn.utils.clip_grad_norm_(model.parameters(), 1e9).full_tensor()"
        check = f"clip:torch.testing.assert_close(run.clip_grad_norm_(model.parameters(), 1e9), {stock})"
        self.run_groups(folder := self.folder(), script=script(folder, 1, "replicated", check))


class OptimizerTest(unittest.TestCase):
    def problems(self, kind, dtype=torch.float32, **options):
        return "".join(optimizer_problems(kind([torch.zeros(2, 2, dtype=dtype, requires_grad=True)], **options)))

    def test_elementwise_optimizers_round_alike_in_any_part(self):
        for kind in ELEMENTWISE:
            self.assertEqual(self.problems(kind), "")

    def test_other_optimizers_are_refused(self):
        self.assertIn("may combine the elements", self.problems(torch.optim.Adafactor))
        self.assertIn("fused AdamW", self.problems(torch.optim.AdamW, fused=True))
        self.assertIn("bfloat16", self.problems(torch.optim.SGD, torch.bfloat16))

    def test_trial_finds_a_dependence_on_the_parts(self):
        self.assertTrue(rounds_by_position(torch.optim.Adafactor, {}, torch.float32, torch.device("cpu")))
