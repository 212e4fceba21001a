"""Tests that a refusal ends a job on several ranks, keeps its state, and can be lifted when the job resumes."""

import pytest
from everyday_case import KILL_IN_STEP_3, EverydayCase


class RefusalTest(EverydayCase):
    def assert_refused_and_resumed(self, name):
        """The program must make its mistake after a few steps."""
        self.start("--nproc=2", f"--allow={name}", "--name=undisturbed", EPOCHS="3")
        expected = self.take("weights")
        self.assertIn(f"--allow {name}", self.start("--nproc=2", EPOCHS="3", code=1))
        self.assertFalse((self.directory / "weights").exists())
        self.take("steps")
        output = self.start("--nproc=2", f"--allow={name}", EPOCHS="3")
        self.assertEqual(output.count(f"(--allow {name})"), 1, output)
        self.assertNotIn("0", self.take("steps"))
        self.assertEqual(self.take("weights"), expected)

    @pytest.mark.full
    def test_clipping_in_the_inner_loop(self):
        clip = "torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01 if run.step >= 5 else 1e6)"
        # The script's own backward pass follows the inner part.
        self.write(inner=f"model(inputs).square().mean().backward(); {clip}; continue", outer='note("steps", run.step)')
        self.assert_refused_and_resumed("micro-batch-clipping")

    def test_more_metrics_than_a_step_can_have(self):
        self.write(inner='run.log(**{f"m{index}": 1.0 for index in range(1000 + run.step // 2)})')
        self.assertIn("run.log got 1,001 metrics in one step, but the limit is 1,000", self.start(code=1))
        self.assertEqual(len(self.events("step")[0]["metrics"]), 1000)

    def test_loss_that_is_not_finite_is_shown_and_not_refused(self):
        self.write(inner='run.log(loss=float("nan") if run.step else 1.0)')
        self.assertIn("loss NaN", self.start())
        self.assertEqual([event["metrics"] for event in self.events("step")[:2]], [{}, {"loss": None}])

    def test_metric_with_a_long_name(self):
        self.write(inner='run.log(**{"é" * 128: 1.0})')
        self.assertIn("ValueError: run.log got a name of more than 255 bytes", self.start(code=1))

    @pytest.mark.full
    def test_scheduler_that_steps_late(self):
        self.write(
            before_loop="late = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)",
            outer='note("steps", run.step); run.step >= 5 and late.step()',
        )
        self.assert_refused_and_resumed("unsaved-scheduler")

    def test_decay_in_the_inner_loop_is_refused_when_a_rank_would_repeat_it(self):
        decay = "model[1].weight.data.mul_(0.9)"
        self.write(inner=decay)
        self.assertIn("right only for a constraint", self.start("--nproc=2", "--name=undisturbed"))
        self.take("weights")
        self.write(inner=f"{decay}\n        {KILL_IN_STEP_3}")
        self.assertRegex(self.start("--nproc=2", code=1), "start over with --fresh.*--allow micro-batch-update")
        self.assertFalse((self.directory / "weights").exists())

    @pytest.mark.full
    def test_constraint_in_the_inner_loop_survives_a_kill(self):
        clamp = "model[1].weight.data.clamp_(0.15, 0.18)"
        self.write(inner=clamp)
        self.start("--nproc=2", "--name=undisturbed")
        expected = self.take("weights")
        self.write(inner=f"{clamp}\n        {KILL_IN_STEP_3}")
        self.start("--nproc=2")
        self.assertEqual(self.take("weights"), expected)

    @pytest.mark.full
    def test_parameter_that_one_rank_changes_in_the_inner_loop(self):
        self.write(inner="if step.shard == 1: model[1].bias.data.add_(1)")
        self.assertIn("--allow micro-batch-update", self.start("--nproc=2", code=1))
