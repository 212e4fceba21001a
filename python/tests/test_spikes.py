"""Tests of loss spikes and skipped steps. ``debugging/test_planted_spikes.py`` has the long ones."""

import math
import subprocess
import unittest

import torch
from muster._reduction.compact_area import CompactArea
from muster._reduction.gradient_area import GradientArea
from spike_case import SKIP, SpikeCase, skipped_steps


class SkipTest(SpikeCase):
    def test_skipped_steps_equal_a_plain_loop_without_their_batches(self):
        options = {"bad": 325, "body": "norm"}
        events = self.run_loop("--shards=1", SKIP, "--set=train.skip_steps=1,4..5", kill=21, **options)
        self.assertTrue(self.assert_found(events, 325)["skipped"])
        self.assertEqual(skipped_steps(events), [1, 4, 5, 21])
        self.assertIn("skipped spike at step 21: the loss of shard 0", self.muster("show", "job"))
        weights = (self.directory / "weights").read_text()
        plain = self.command(loop="plain", leave_out=[1, 4, 5, 21], **options)
        subprocess.run(plain, cwd=self.directory, env=self.environment | {"OMP_NUM_THREADS": "1"}, check=True)
        self.assertEqual((self.directory / "weights").read_text(), weights)

    def test_bad_settings_are_refused(self):
        for setting, message in [
            ("train.skip_steps=9..3", '"9..3" is not a range of steps'),
            ("train.on_spike=skp", '"skip"'),
            ("train.logical_shards=2", "use --shards"),
        ]:
            self.assertIn(message, self.muster("run", "--shards=2", "--set", setting, "true", code=2))


class NormTest(unittest.TestCase):
    def test_norm_has_the_same_bits_in_each_kind_of_area(self):
        layout = [(70_001, torch.bfloat16), (300_003, torch.float32), (9, torch.bfloat16)]
        gradients = [torch.randn(size).to(dtype) for size, dtype in layout]
        named = [("weight", torch.nn.Parameter(gradient)) for gradient in gradients]
        exact = torch.cat([gradient.double() for gradient in gradients])
        plain, overlapped = (GradientArea(named, [], torch.zeros(len(exact))) for _ in range(2))
        overlapped.on_gradient = lambda index: None
        norms = set()
        for area in (plain, overlapped, CompactArea(named, [])):
            area.store(gradients)
            norms.add((math.hypot(*area.device_norms(is_exact=True).tolist()), area.measure_and_scale(0.3)))
        self.assertEqual(len(norms), 1)
        for norm in norms.pop():
            # The squares are added in float32.
            self.assertAlmostEqual(norm / float(exact.norm()), 1, places=3)

    def test_estimate_is_close_to_the_norm(self):
        gradient = torch.randn(1_500_000)
        area = GradientArea([("weight", torch.nn.Parameter(gradient))], [], gradient)
        # The standard error of this sample is 0.2 %.
        self.assertAlmostEqual(area.estimate_norm() / float(gradient.norm()), 1, delta=0.02)
