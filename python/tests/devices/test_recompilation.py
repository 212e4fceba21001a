"""Tests of the warning about ``torch.compile`` with varying shapes."""

import os
import unittest
from unittest import mock

import muster
import torch
from device_case import GPU
from loops import captured_warnings
from muster._internals.pytorch import recompilation_reasons
from torch import nn


def warnings_of(device: torch.device, lengths: list[int], deterministic: bool = True) -> list[str]:
    """Return the warnings about a loop that calls a compiled function, for training and evaluation, on each length."""
    dropout = nn.Dropout()

    @torch.compile(backend="eager")
    def scale(values: torch.Tensor) -> torch.Tensor:
        return dropout(values).mean()

    model = nn.Linear(2, 2, bias=False).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with captured_warnings() as messages:
        run = muster.Run(model, optimizer, shards=1, deterministic=deterministic)
        for step in run.steps(count=len(lengths)):
            values = torch.ones(lengths[run.step], device=device)
            dropout.train()
            for _ in step:
                (model.weight.mean() * scale(values)).backward()
            optimizer.step()
            dropout.eval()
            scale(values)
            with torch.no_grad():
                scale(values)
    return [message for message in messages if "torch.compile" in message]


class RecompilationTest(unittest.TestCase):
    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(os.environ))
        self.addCleanup(torch.use_deterministic_algorithms, torch.are_deterministic_algorithms_enabled())
        self.addCleanup(torch.compiler.reset)
        torch.use_deterministic_algorithms(False)

    def test_changed_shape_warns_once(self) -> None:
        (message,) = warnings_of(GPU, lengths=[3, 4, 5, 6])
        self.assertRegex(message, r"recompiled scale \(test_recompilation.py:\d+\).*pad the inputs")

    def test_switch_to_evaluation_does_not_warn(self) -> None:
        self.assertEqual(warnings_of(GPU, lengths=[3, 3, 3]), [])
        self.assertTrue(recompilation_reasons())

    def test_cpu_does_not_warn(self) -> None:
        torch.use_deterministic_algorithms(True)
        self.assertEqual(warnings_of(torch.device("cpu"), lengths=[3, 4, 5]), [])

    def test_run_without_determinism_does_not_warn(self) -> None:
        self.assertEqual(warnings_of(GPU, lengths=[3, 4, 5], deterministic=False), [])
