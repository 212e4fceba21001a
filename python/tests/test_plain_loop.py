"""Tests that a loop under ``muster.Run`` matches the same loop in plain PyTorch, or warns that it does not."""

import unittest

import torch
import torch.nn.functional as F
from loops import (
    CLASS_WEIGHTS,
    DATA,
    TARGETS,
    TOKENS,
    captured_warnings,
    classify,
    compare,
    standard_loop,
    start,
)
from torch import nn
from torch.utils.data import TensorDataset


class LossTest(unittest.TestCase):
    def assert_matches(self, *args, **kwargs):
        distance, warnings = compare(*args, **kwargs)
        # Six steps of float32 rounding stay far below this; the smallest real difference here is above 1e-2.
        self.assertLess(distance, 1e-4)
        self.assertEqual(warnings, [])

    def assert_warns(self, pattern, *args, **kwargs):
        distance, warnings = compare(*args, **kwargs)
        self.assertGreater(distance, 1e-3)
        self.assertEqual(len(warnings), 1, warnings)
        self.assertRegex(warnings[0], pattern)

    def test_means_over_samples_match_without_a_warning(self):
        def penalty(model):
            return torch.stack([parameter.norm() for parameter in model.parameters()]).square().sum().sqrt()

        losses = [
            classify,
            lambda m, x, y: F.cross_entropy(m(x), y, label_smoothing=0.1),
            lambda m, x, y: F.cross_entropy(m(x), y, reduction="sum") / len(x),
            lambda m, x, y: m(x).square().sum() * (1 / len(x)),
            lambda m, x, y: m(x).square().sum() / 2 / len(x),
            lambda m, x, y: m(x).square().mean(0).sum(),
            lambda m, x, y: m(x).norm(dim=1).mean(),
            lambda m, x, y: sum(F.cross_entropy(m(x), y, reduction="none")) / len(x),
            lambda m, x, y: F.cross_entropy(F.instance_norm(m(x)[:, None])[:, 0], y),
            lambda m, x, y: F.kl_div(m(x).log_softmax(1), x[:, :3].softmax(1), reduction="batchmean"),
            lambda m, x, y: torch.stack([classify(m, x, y), F.l1_loss(m(x), x[:, :3])]).mean(),
            lambda m, x, y: (
                classify(m, x, y) + 0.1 * sum(parameter.abs().sum() for parameter in m.parameters()) + penalty(m)
            ),
        ]
        for number, loss in enumerate(losses):
            with self.subTest(number):
                self.assert_matches(standard_loop(loss))

    def test_uneven_losses_match_with_weights_and_warn_without(self):
        def masked(model, x, y):
            return (model(x)[..., 0].square() * (y >= 0)).sum() / (y >= 0).sum()

        def num_tokens(y):
            return (y >= 0).sum()

        sequences = TensorDataset(TOKENS, TARGETS)
        cases = [
            (lambda m, x, y: F.cross_entropy(m(x).flatten(0, 1), y.flatten()), num_tokens, sequences),
            (lambda m, x, y: m(x)[y >= 0].square().mean(), num_tokens, sequences),
            (masked, num_tokens, sequences),
            (lambda m, x, y: F.cross_entropy(m(x).mT, y).mean().nan_to_num(), num_tokens, sequences),
            (lambda m, x, y: F.cross_entropy(m(x), y, CLASS_WEIGHTS), lambda y: CLASS_WEIGHTS[y].sum(), DATA),
        ]
        for number, (loss, weight, data) in enumerate(cases):
            with self.subTest(number):
                # With one sample each, some shards have no tokens and a loss of NaN.
                self.assert_matches(standard_loop(loss, weight), data=data, shards=16)
                self.assert_warns(r"mean over .* step\.weigh\(n\)", standard_loop(loss), data=data, shards=2)
                self.assert_warns("their weights are 3 and 3", standard_loop(loss, lambda _: 3), data=data, shards=2)

    def test_losses_that_depend_on_the_shard_size_warn(self):
        cases = [
            ("is a sum over a micro-batch of 4", lambda m, x, y: F.cross_entropy(m(x), y, reduction="sum")),
            ("is a sum over", lambda m, x, y: m(x).square().sum() / 16),
            ("is a sum over", lambda m, x, y: m(x).square().sum() / (16 * 3)),
            ("Topk", lambda m, x, y: F.cross_entropy(m(x), y, reduction="none").topk(2).values.mean()),
            ("is a sum over", lambda m, x, y: F.cross_entropy(m(x), y, reduction="sum") / 1000),
            ("is a sum over", lambda m, x, y: sum(F.cross_entropy(m(x), y, reduction="none"))),
            ("BatchNorm", lambda m, x, y: F.cross_entropy(F.batch_norm(m(x), None, None, training=True), y)),
            ("applies Sqrt", lambda m, x, y: F.mse_loss(m(x), x[:, :3]).sqrt()),
            ("applies Div", lambda m, x, y: (m(x).sigmoid() * x[:, :3]).sum() / m(x).sigmoid().sum()),
            ("applies Max", lambda m, x, y: m(x).max()),
            ("in-batch negatives", lambda m, x, y: F.cross_entropy(m(x) @ m(x + 1).T, torch.arange(len(x)))),
            (r"different samples \(Mean\)", lambda m, x, y: F.cross_entropy(m(x) - m(x).mean(0), y)),
        ]
        for pattern, loss in cases:
            with self.subTest(pattern):
                self.assert_warns(pattern, standard_loop(loss))
                self.assert_matches(standard_loop(loss), shards=1)

        detached = standard_loop(lambda m, x, y: F.cross_entropy(m(x) @ m(x + 1).detach().T, torch.arange(len(x))))
        self.assert_warns("in-batch negatives", detached, shards=2)

    def test_batch_normalization_warns_unless_it_uses_running_statistics(self):
        def make_model():
            return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))

        self.assert_warns(
            r"normalization \(1\) .* of 4 instead of the batch of 16", standard_loop(classify), make_model
        )
        self.assert_matches(standard_loop(classify), lambda: make_model().eval())

    def test_frozen_or_unused_layer_is_not_updated(self):
        self.assert_matches(standard_loop(classify, before=lambda model, number: model[0].requires_grad_(number < 2)))

        def experts(model, x, y):
            outputs = [model[int(label == 2)](row) for row, label in zip(x, y, strict=True)]
            return F.cross_entropy(torch.stack(outputs), y)

        self.assert_matches(standard_loop(experts), lambda: nn.ModuleList(nn.Linear(4, 3) for _ in range(3)))

    def test_frozen_layer_warns_if_the_loop_fills_gradients_with_zeros(self):
        def loop(model, optimizer, steps):
            for number, step in enumerate(steps):
                optimizer.zero_grad(set_to_none=False)
                model[0].requires_grad_(number < 2)
                for x, y in step:
                    classify(model, x, y).backward()
                optimizer.step()

        self.assert_warns(r"0.weight has no gradient .*set_to_none=True", loop)

    def test_update_in_every_other_step_matches_or_is_refused_if_it_accumulates(self):
        def loop(model, optimizer, steps, clear):
            for number, step in enumerate(steps):
                if clear == "before":
                    optimizer.zero_grad()
                for x, y in step:
                    if clear == "inside":
                        model.zero_grad()
                    classify(model, x, y).backward()
                if number % 2:
                    optimizer.step()
                    optimizer.zero_grad()

        self.assert_matches(lambda *args: loop(*args, "before"))
        self.assert_matches(lambda *args: loop(*args, "inside"))
        with self.assertRaisesRegex(RuntimeError, "0.weight already had a gradient .* multiply batch_size"):
            compare(lambda *args: loop(*args, "never"))

        model, optimizer, run = start()
        with captured_warnings() as warnings:
            for step in run.steps(DATA, 16, 3):
                for x, y in step:
                    classify(model, x, y).backward()
                if run.step != 1:
                    optimizer.step()
        self.assertRegex(warnings[0], "earlier gradient of 0.weight was discarded")

    def test_weight_penalty_matches_after_the_inner_loop_and_is_refused_before_it(self):
        def loop(model, optimizer, steps, is_early):
            for step in steps:
                optimizer.zero_grad()
                if is_early:
                    model[0].weight.square().sum().backward()
                for x, y in step:
                    classify(model, x, y).backward()
                if not is_early:
                    model[0].weight.square().sum().backward()
                optimizer.step()

        self.assert_matches(lambda *args: loop(*args, False))
        with self.assertRaisesRegex(RuntimeError, r"backward\(\) after the inner loop"):
            compare(lambda *args: loop(*args, True))

    def test_backward_after_the_inner_loop_warns(self):
        def loop(model, optimizer, steps):
            for step in steps:
                optimizer.zero_grad()
                for x, y in step:
                    loss = classify(model, x, y)
                loss.backward()
                optimizer.step()

        original = torch.autograd.backward
        self.assert_warns("called outside the inner loop", loop)
        self.assertIs(torch.autograd.backward, original)

    def test_second_loop_over_a_step_is_refused(self):
        step = next(start()[2].steps(DATA, 16, 1))
        list(step)
        with self.assertRaisesRegex(RuntimeError, "second loop .* one inner loop"):
            list(step)
