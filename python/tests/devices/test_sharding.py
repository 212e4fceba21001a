"""Tests of optimizer state that is sharded across ranks."""

import unittest

import pytest
from device_case import DEVICE, SHARDED, DeviceCase, lines
from muster._state.sharding import NUM_SEGMENTS, cut


class CutTest(unittest.TestCase):
    def test_pieces_cover_each_tensor_and_balance_the_segments(self):
        sizes = [38_597_376, 1, 63, 768, 2_359_296, 5, 40_000_001]
        loads = [0] * NUM_SEGMENTS
        for size, pieces in zip(sizes, cut(sizes), strict=True):
            self.assertEqual([piece.start for piece in pieces] + [size], [0] + [piece.end for piece in pieces])
            for piece in pieces:
                loads[piece.segment] += piece.end - piece.start
        self.assertLess(max(loads) - min(loads), 200)


@pytest.mark.full
class ShardingTest(DeviceCase):
    def test_results_and_state_equal_those_without_sharding(self):
        for ranks, settings in [
            (1, {}),
            (3, {"channels_last": True, "half": True}),
            (4, {"device": "cpu", "optimizer": "fused"}),
            (3, {"optimizer": "adagrad"}),
        ]:
            with self.subTest(ranks=ranks, **settings):
                outcome = self.train(f"{ranks}:{ranks}", SHARDED, **settings)
                self.assert_result(outcome, **settings)
                self.assertEqual(self.state_hashes(outcome), self.state_hashes(self.train(1, DEVICE, **settings)))

    def test_results_do_not_depend_on_machines(self):
        self.assert_result(self.train("3:3", SHARDED, ranks_per_machine=2))

    def test_each_of_four_ranks_holds_half_of_the_state(self):
        for device in ("cuda", "cpu"):
            whole, sharded = (
                [
                    step
                    for step in lines(self.train(*run, width=1024, steps=3, device=device), "step")
                    if step["step"] > 2
                ]
                for run in [(1, DEVICE), ("4:4", SHARDED)]
            )
            size = whole[0]["optimizer_bytes"]
            self.assertEqual(len(sharded), 4)
            for step in sharded:
                self.assertAlmostEqual(step["optimizer_bytes"] / size, 0.5, delta=0.005)
                saved = whole[0]["shared_bytes"] - step["shared_bytes"]
                self.assertAlmostEqual(saved / size, 0.5 if device == "cpu" else 0, delta=0.05)

    def test_checkpoints_are_interchangeable(self):
        folder = self.folder()
        for steps, ranks, options in [(4, "3:3", SHARDED), (8, 1, []), (12, "4:4", SHARDED)]:
            outcome = self.train(ranks, options, folder=folder, steps=steps)
            self.assertEqual(min(step["step"] for step in lines(outcome, "step")), steps - 3)
        self.assert_result(outcome)

    def test_break_saves_the_whole_state(self):
        folder = self.folder()
        self.train("3:3", SHARDED, folder=folder, event="break")
        outcome = self.train(1, [], folder=folder)
        self.assertEqual(lines(outcome, "step")[0]["step"], 8)
        self.assert_result(outcome)

    def test_broken_group_saves_a_checkpoint_before_the_job_fails(self):
        outcome = self.train("3:3", SHARDED, code=1, broken_from=5)
        self.assertRegex(outcome.output, r"(?s)step 5: checkpoint saved.*which a sharded optimizer needs")

    def test_unsupported_uses_fail_with_advice(self):
        for settings, message in [
            ({"optimizer": "adafactor"}, "Adafactor cannot be sharded"),
            ({"event": "save-optimizer"}, "the program cannot read or save it"),
            ({"event": "break-on-one"}, "only some ranks called optimizer.step() in step 7"),
        ]:
            with self.subTest(message):
                self.assertIn(message, self.train("2:2", SHARDED, code=1, **settings).output)
