"""Tests of ``muster.Run`` with its state on a GPU, and its gradients reduced over a process group."""

from itertools import pairwise

import pytest
from device_case import DEVICE, DeviceCase, expected, lines

HOST = ["--state-location", "host"]


def step_costs(outcome):
    """Return the bytes copied and the waits for the device in the ordinary steps of one process."""
    steps = lines(outcome, "step")
    totals = {step["step"]: step["total"] for step in steps if step["pid"] == steps[0]["pid"]}
    # The other steps follow an evaluation.
    pairs = [(totals[first], totals[second]) for first, second in pairwise(sorted(totals)) if first % 4]
    return [{key: after[key] - before[key] for key in after} for before, after in pairs]


class ResidentTest(DeviceCase):
    @pytest.mark.full
    def test_results_and_state_equal_those_of_the_host_copy(self):
        host = self.train(2, HOST)
        self.assert_result(host)
        for ranks, device in [(1, "cuda"), (2, "cpu"), (3, "cuda"), (4, "cpu")]:
            with self.subTest(ranks=ranks, device=device):
                outcome = self.train(f"{ranks}:{ranks}", DEVICE, device=device)
                self.assert_result(outcome)
                self.assertEqual(self.state_hashes(outcome), self.state_hashes(host))
                self.assertNotIn("copied to the host", outcome.output)

    def test_step_copies_little_waits_twice_and_overlaps(self):
        small, large = (self.train("2:2", DEVICE, width=width) for width in (32, 512))
        # The script itself waits for two copies to the GPU in each of its three shards.
        self.assertEqual({cost["waits"] for cost in step_costs(small) + step_costs(large)}, {2 + 6})
        # Only the norms of the buckets grow. The script's buckets are tiny, and grow more slowly than its model.
        self.assertLess(max(cost["bytes"] for cost in step_costs(large)), step_costs(small)[0]["bytes"] + 200)
        steps = [step for step in lines(large, "step") if step["step"] % 4 != 1]
        self.assertLess(max(step["shared_bytes"] for step in steps), 500_000)
        # An evaluation copies only its batches and results, and not the weights, which take 1 MB.
        copied = {
            step["step"]: step["total"]["bytes"] for step in lines(large, "step") if step["pid"] == steps[0]["pid"]
        }
        self.assertLess(copied[9] - copied[8], 50_000)
        self.assertNotIn("cannot overlap", large.output)
        self.assertGreater(min(step["early_buckets"] for step in steps if step["step"] % 3 != 1), 10)

    @pytest.mark.full
    def test_other_dtypes_layouts_and_micro_batches(self):
        for settings in [{"half": True}, {"channels_last": True}, {"micro_batch_size": 4}, {"late": "nan"}]:
            with self.subTest(**settings):
                outcome = self.train("3:3", DEVICE, **settings)
                self.assert_result(outcome, **settings)
                if "late" in settings:
                    self.assertIn("shard 1", outcome.output)

    @pytest.mark.full
    def test_gradient_changed_after_the_backward_pass_is_reduced_again(self):
        for late in ["weigh", "backward", "data", "negate"]:
            with self.subTest(late):
                outcome = self.train("2:2", DEVICE, late=late)
                self.assert_result(outcome, late=late)
                self.assertIn("communication cannot overlap", outcome.output)

    @pytest.mark.full
    def test_rank_without_overlap_repeats_the_reduction_too(self):
        outcome = self.train("2:2", DEVICE, device="cpu", late="weigh", overlaps_on_first=False)
        self.assert_result(outcome, late="weigh")
        self.assertIn("communication cannot overlap", outcome.output)

    @pytest.mark.full
    def test_fast_reduction_is_close_to_the_canonical_one(self):
        results = lines(self.train("3:3", ["--reduction", "fast"]), "result")
        self.assertEqual(results, results[:1] * 3)
        # Only the order of float32 additions differs.
        self.assertAlmostEqual(results[0]["means"]["loss"], expected()["means"]["loss"], places=4)

    @pytest.mark.full
    def test_checkpoints_are_interchangeable(self):
        folder = self.folder()
        for steps, options in [(4, DEVICE), (8, HOST), (12, DEVICE)]:
            outcome = self.train(2, options, folder=folder, steps=steps)
            self.assertEqual(min(step["step"] for step in lines(outcome, "step")), steps - 3)
        self.assert_result(outcome)

    @pytest.mark.full
    def test_exception_outside_the_update_saves_a_checkpoint(self):
        for event, next_step in [("raise", 7), ("raise-in-evaluation", 9), ("break", 8)]:
            with self.subTest(event):
                folder = self.folder()
                self.train("2:2", DEVICE, folder=folder, event=event, code=int(event != "break"))
                outcome = self.train("2:2", DEVICE, folder=folder)
                self.assertEqual(min(step["step"] for step in lines(outcome, "step")), next_step)
                self.assert_result(outcome)

    @pytest.mark.full
    def test_broken_group_falls_back_to_the_host_copy(self):
        kills = [{"point": "forward", "step": 10, "only_first": False, "whole_rank": True}]
        for step in (0, 5):
            with self.subTest(step):
                outcome = self.train("2:2", DEVICE, kills, broken_from=step)
                self.assertEqual(outcome.num_kills, 1, outcome.output)
                self.assertIn("the network is broken), so gradients and state are copied to the host", outcome.output)
                self.assert_result(outcome)
