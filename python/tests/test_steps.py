"""Tests of the results of a step besides its gradient: metrics, sums, non-finite values and an early end."""

import itertools
import math
import unittest

import torch
from loops import (
    DATA,
    INPUTS,
    LABELS,
    classify,
    start,
    train,
)
from torch import nn
from torch.utils.data import TensorDataset


class MetricsTest(unittest.TestCase):
    def test_metrics_are_weighted_means_over_the_shards_that_log_them(self):
        def inner(step, x, y):
            step.weigh(y.sum())
            run.log(per_unit=x[:, 0].sum() / y.sum())
            if (y == 2).any():
                run.log(one=1.0)

        model, optimizer, run = start()
        train(model, optimizer, run, epochs=1, inner=inner)
        self.assertEqual(run.means["one"], 1)
        self.assertAlmostEqual(run.means["per_unit"], float(INPUTS[:, 0].sum() / LABELS.sum()), places=6)

    def test_sums_and_gathered_values_cover_the_batch(self):
        def inner(step, x, y):
            step.add(count=len(y), classes=y.bincount(minlength=3))
            step.add(count=1 << 60)
            step.gather(x=x, names=[f"class {label}" for label in y], size=len(y))
            batches.append(x)

        def after(step):
            self.assertEqual(step.sums["count"], 16 + (4 << 60))
            self.assertEqual(step.sums["classes"].tolist(), [6, 6, 4])
            self.assertTrue(torch.equal(step.gathered["x"], torch.cat(batches)))
            self.assertEqual((len(step.gathered["names"]), step.gathered["size"].tolist()), (16, [4] * 4))

        batches = []
        train(*start(), epochs=1, inner=inner, after=after)
        self.assertEqual(len(batches), 4)

    def test_invalid_weights_sums_and_gathers_are_refused(self):
        cases = [
            ("not negative, got -1", lambda step, x, y: step.weigh(-1)),
            ("got nan", lambda step, x, y: step.weigh(math.nan)),
            ("a is str; expected a number", lambda step, x, y: step.add(a="text")),
            ("cannot add values of a", lambda step, x, y: (step.add(a=y), step.add(a=1))),
            ("cannot concatenate the values of a", lambda step, x, y: (step.gather(a=x), step.gather(a=x[:, :1]))),
            ("at most 8388608 can be exchanged", lambda step, x, y: step.gather(a=torch.zeros(1 << 22))),
            ("read it after the inner loop", lambda step, x, y: step.sums),
        ]
        for pattern, inner in cases:
            with self.assertRaisesRegex((ValueError, TypeError, RuntimeError), pattern):
                train(*start(), inner=inner)
        with self.assertRaisesRegex(RuntimeError, "call it in the inner loop"):
            train(*start(), after=lambda step: step.weigh(1))

    def test_f1_is_computed_over_the_whole_validation_set_or_warns(self):
        def f1(predicted, truth):
            return {"f1": 2 * (predicted & truth).sum() / (predicted.sum() + truth.sum()).clamp(min=1)}

        validation = TensorDataset(torch.arange(30) < 12, torch.arange(30) < 4)
        model, optimizer, run = start()
        run.evaluate(validation, lambda batch: {"predicted": batch[0], "truth": batch[1]}, 2, 8, lambda all: f1(**all))
        self.assertEqual((train(model, optimizer, run), run.evaluation), ([], {"f1": 0.5}))
        model, optimizer, run = start()
        run.evaluate(validation, lambda batch: f1(*batch), 2, 8)
        self.assertRegex(train(model, optimizer, run)[0], "'f1' is averaged .* compute_metrics")


class EndingTest(unittest.TestCase):
    def poison(self, model, run, value=math.nan):
        def inner(step, x, y):
            if run.step == 1 and (x == INPUTS[5]).all(1).any():
                model[1].bias.grad[2] = value

        return inner

    def test_non_finite_gradient_is_not_applied(self):
        expected = start()
        train(*expected, epochs=1)
        for policy in ("stop", "skip"):
            model, optimizer, run = start(not_finite=policy)
            if policy == "stop":
                pattern = (
                    r"step 2 was not applied: .* shard \d .*\(NaN in 1.bias, element 2\); its samples are .*\b5\b.* of"
                )
                with self.assertRaisesRegex(FloatingPointError, pattern):
                    train(model, optimizer, run, inner=self.poison(model, run))
            else:
                train(model, optimizer, run, epochs=2, inner=self.poison(model, run))
            for parameter, other in zip(model.parameters(), expected[0].parameters(), strict=True):
                self.assertTrue(torch.equal(parameter, other), policy)

    def test_loop_may_repair_a_non_finite_gradient_itself(self):
        model, optimizer, run = start()
        for step in run.steps(DATA, 16, 3):
            for x, y in step:
                classify(model, x, y).backward()
                self.poison(model, run, math.inf)(step, x, y)
            nn.utils.clip_grad_value_(model.parameters(), 1.0)
            optimizer.step()
        self.assertTrue(model[1].bias.isfinite().all())

    @unittest.skipUnless(hasattr(torch.amp, "GradScaler"), "this PyTorch has no GradScaler for CPUs")
    def test_grad_scaler_skips_an_overflow(self):
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        model, optimizer, run = start(scaler)
        for step in run.steps(DATA, 16, 3):
            for x, y in step:
                scaler.scale(classify(model, x, y)).backward()
                self.poison(model, run, math.inf)(step, x, y)
            scaler.step(optimizer)
            scaler.update()
        self.assertEqual((scaler.get_scale(), int(optimizer.state[model[1].bias]["step"])), (4.0, 2))

    def test_stop_ends_the_run_after_the_step_with_an_evaluation(self):
        for place in ("inner", "after"):
            model, optimizer, run = start()
            run.evaluate(DATA, lambda batch, run=run: {"step": run.step}, every=100)
            train(model, optimizer, run, epochs=9, **{place: lambda *_, run=run: run.step == 2 and run.stop()})
            self.assertEqual((run.step, run.evaluation), (3, {"step": 3}))

    def test_steps_can_be_consumed_by_several_loops(self):
        expected = start()
        train(*expected, epochs=6)
        model, optimizer, run = start()
        steps = run.steps(DATA, 16, 6)
        for end in (2, 4, 6):
            for step in itertools.islice(steps, 2):
                for x, y in step:
                    classify(model, x, y).backward()
                optimizer.step()
            self.assertEqual(run.step, end)
        self.assertTrue(torch.equal(model[0].weight, expected[0][0].weight))
