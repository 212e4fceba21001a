"""Tests of the memory and the shadow copies of replica groups, with FSDP2."""

from functools import cache

import pytest
from device_case import DeviceCase, lines
from fsdp_case import STOCK, in_groups, train

SMALL = {"layers": 2, "steps": 6}
# A member's part of a float32 gradient of that model.
GRADIENT_BYTES = 2 * 128 * 256 * 4


def bytes_per_parameter(options, steps=2, **settings):
    return lines(train(options, measures_memory=True, steps=steps, **settings), "step")[-1]["bytes_per_parameter"]


@cache
def undisturbed(**settings):
    (result,) = lines(train(in_groups("--no-shadows"), device="sim", **SMALL, **settings), "result")
    return result


def steps_of(outcome, kind):
    return [line["step"] for line in lines(outcome, kind)]


class MemoryTest(DeviceCase):
    def check(self, **model):
        stock = bytes_per_parameter(STOCK, **model)
        # The parameters, their gradients and two moments.
        self.assertGreater(stock, 16)
        self.assertLess(bytes_per_parameter(in_groups("--no-shadows", shards=8), **model), 1.1 * stock)
        accumulating = bytes_per_parameter(in_groups("--no-shadows"), micro_batches=3, **model)
        self.assertLess(accumulating, bytes_per_parameter(STOCK, micro_batches=3, **model) + 4)

    @pytest.mark.full
    def test_group_on_a_device_needs_the_memory_of_fsdp(self):
        self.check(device="cuda")

    @pytest.mark.full
    def test_group_on_cpus_needs_the_memory_of_fsdp(self):
        # Muster has a table of 2 MB in host memory, which is as much as a gradient of the default model.
        self.check(device="cpu", width=2048)

    @pytest.mark.full
    def test_two_groups_on_full_gpus_need_the_memory_of_fsdp(self):
        # With room for another gradient, the third step would overlap.
        two_groups = bytes_per_parameter(in_groups(shards=8), steps=3, ranks=4, micro_batches=2, is_gpu_full=True)
        self.assertLess(two_groups, 1.1 * bytes_per_parameter(STOCK))

    def check_kill_in_reduction(self, step):
        options = in_groups(shards=2)
        outcome = train(options, ranks=4, micro_batches=2, problems={step: "kill in reduction"}, **SMALL)
        self.assertIn(f"killed by signal 9; resuming at step {step}", outcome.output)
        self.assertEqual(lines(outcome, "result")[:1], lines(train(options, micro_batches=2, **SMALL), "result"))

    def test_sums_that_an_interrupted_reduction_has_overwritten_are_computed_again(self):
        self.check_kill_in_reduction(step=1)

    @pytest.mark.full
    def test_kill_in_a_reduction_that_overlaps_with_the_backward_pass(self):
        self.check_kill_in_reduction(step=3)

    @pytest.mark.full
    def test_empty_shards_give_the_same_gradients_on_two_groups(self):
        outcomes = [train(in_groups("--json", shards=4), ranks=ranks, layers=2) for ranks in (2, 4)]
        one, two = ([event["grad_digest"] for event in outcome.events("step")] for outcome in outcomes)
        self.assertEqual(len(one), 3)
        self.assertEqual(one, two)


class ShadowTest(DeviceCase):
    def assert_undisturbed(self, outcome, **settings):
        self.assertNotIn("falling back", outcome.output)
        self.assertEqual(lines(outcome, "result"), [undisturbed(**settings)], outcome.output)

    def test_training_waits_only_for_the_copy_of_the_gradient(self):
        outcome = train(in_groups(), holds_copies=True, **SMALL)
        self.assert_undisturbed(outcome)
        before, after = (step["counters"] for step in lines(outcome, "step")[-3::2])
        per_step = {name: (after[name] - before[name]) / 2 for name in after}
        # The rest is a few scalars.
        self.assertAlmostEqual(per_step["overlapped bytes"], 3 * GRADIENT_BYTES, delta=100)
        self.assertAlmostEqual(per_step["awaited bytes"], GRADIENT_BYTES, delta=100)
        # Two states and one gradient.
        self.assertEqual(after["pins"], 3)

    def check_kills(self, ranks):
        outcome = train(in_groups(), ranks, holds_copies=True, problems={2: "kill program", 4: "kill rank"}, **SMALL)
        self.assert_undisturbed(outcome)
        self.assertEqual(sorted(steps_of(outcome, "forward")), [0, 1, 2, 2, 3, 4, 4, 5])
        self.assertEqual(sorted(steps_of(outcome, "step")), [0, 1, 1, 2, 3, 3, 4, 5])

    def test_kill_during_a_copy_repeats_only_the_last_update(self):
        self.check_kills(ranks=2)

    @pytest.mark.full
    def test_kill_during_a_copy_between_machines_repeats_only_the_last_update(self):
        self.check_kills(ranks=[1, 1])

    @pytest.mark.full
    def test_update_that_needs_its_inner_loop_survives_a_kill_during_a_copy(self):
        outcome = train(in_groups(), holds_copies=True, uses_last_batch=True, problems={2: "kill program"}, **SMALL)
        self.assertIn("so the whole step is computed again", outcome.output)
        self.assertEqual(steps_of(outcome, "forward"), [0, 1, 2, 1, 2, 3, 4, 5])
        self.assert_undisturbed(outcome)

    @pytest.mark.full
    def test_state_that_changes_during_its_copy_is_never_restored(self):
        outcome = train(in_groups(), holds_copies=True, changes_moments_early=True, **SMALL)
        self.assertIn("from now on pauses to copy its state", outcome.output)
        self.assert_undisturbed(outcome, changes_moments_early=True)
        self.assertNotIn("overlapped bytes", lines(outcome, "step")[-1]["counters"])

    @pytest.mark.full
    def test_link_error_in_a_copy_restarts_only_the_programs(self):
        error = "CUDA error: uncorrectable NVLink error detected during the execution"
        outcome = train(in_groups(), holds_copies=True, copy_error=error, **SMALL)
        self.assertIn(error, outcome.output)
        self.assertNotIn("lost rank", outcome.output)
        self.assert_undisturbed(outcome)

    @pytest.mark.full
    def test_exception_during_a_copy_loses_no_step(self):
        folder = self.folder()
        train(in_groups(), folder=folder, code=1, holds_copies=True, problems={3: "raise"}, **SMALL)
        outcome = train(in_groups(), folder=folder, device="sim", **SMALL)
        self.assertEqual(steps_of(outcome, "forward"), [3, 4, 5])
        self.assert_undisturbed(outcome)
