"""``Run.clip_grad_norm_`` in a single process."""

import math
import unittest

import muster
import torch
from muster._tensors.clipping import gradient_norm


def norm_of(gradients):
    parameters = [torch.zeros_like(gradient) for gradient in gradients]
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    return gradient_norm(parameters)


class ClippingTest(unittest.TestCase):
    def test_norm_is_accurate_and_independent_of_the_parts(self):
        # Cubes span many orders of magnitude.
        values = torch.randn(100_003, generator=torch.Generator().manual_seed(0)) ** 3
        for gradient in (values, values * 1e-25, values * 1e30, values.bfloat16(), torch.ones(100_003)):
            (norm,) = {norm_of(gradient.chunk(count)) for count in (1, 2, 3, 7)}
            # The scale and each square are rounded to float32.
            self.assertAlmostEqual(norm / gradient.double().norm().item(), 1, delta=2e-7)

    def test_norm_of_special_values(self):
        self.assertEqual(norm_of([]), 0)
        self.assertEqual(norm_of([torch.zeros(3), torch.zeros(0)]), 0)
        self.assertEqual(norm_of([torch.ones(1), torch.tensor([-math.inf])]), math.inf)
        self.assertTrue(math.isnan(norm_of([torch.ones(1), torch.tensor([1, math.nan])])))

    def test_only_a_larger_gradient_is_scaled(self):
        model = torch.nn.Linear(2, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        run = muster.Run(model, optimizer, shards=2)
        for step in run.steps(count=1):
            for _ in step:
                model(torch.tensor([3.0, 4.0])).mean().backward()
                with self.assertRaisesRegex(RuntimeError, "after the inner loop"):
                    run.clip_grad_norm_(model.parameters(), 1)
            with self.assertRaisesRegex(ValueError, "max_norm must be at least 0"):
                run.clip_grad_norm_(model.parameters(), -1)
            self.assertEqual(run.clip_grad_norm_(model.parameters(), 6), 5)
            self.assertEqual(run.clip_grad_norm_(model.weight, 1), 5)
            torch.testing.assert_close(model.weight.grad, torch.tensor([[0.6, 0.8]]))
            optimizer.step()

    def test_gradient_may_be_clipped_by_assigning_its_data(self):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        run = muster.Run(model, optimizer, shards=2)
        gradients = []
        for step in run.steps(count=3):
            for shard in step:
                model(torch.tensor([run.step + 2.0 * shard])).mean().backward()
            gradients.append(model.weight.grad.item())
            model.weight.grad.data = model.weight.grad.data.clamp(max=0.5)
            optimizer.step()
        self.assertEqual(gradients, [1, 2, 3])
