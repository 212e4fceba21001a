"""Tests that optimizer and scheduler state round-trips, and that loading rejects any other type."""

from __future__ import annotations

import pickle
import unittest
from collections.abc import Callable

import torch
from muster._serialize import dumps, loads
from muster._state import State
from torch import nn, optim


def step(model: nn.Module, optimizer: optim.Optimizer, schedule: optim.lr_scheduler.LRScheduler, value: float) -> None:
    """Run one update with every gradient element set to ``value``."""
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, value)
    optimizer.step()
    schedule.step()


class StateTest(unittest.TestCase):
    def test_every_optimizer_resumes_from_saved_state(self) -> None:
        kinds: list[Callable[..., optim.Optimizer]] = [
            optim.SGD,
            lambda parameters, rate: optim.SGD(parameters, rate, momentum=0.9),
            optim.Adam,
            optim.Adagrad,
            optim.RMSprop,
            optim.NAdam,
        ]
        for kind in kinds:
            models = [nn.Linear(3, 2), nn.Linear(3, 2)]
            optimizers = [kind(model.parameters(), 0.1) for model in models]
            schedules = [optim.lr_scheduler.MultiStepLR(optimizer, [2, 4]) for optimizer in optimizers]
            states = [State(parts) for parts in zip(models, optimizers, schedules, strict=True)]
            memory = torch.zeros(states[0].length)
            states[0].attach(memory, has_state=False)

            for _ in range(3):
                step(models[0], optimizers[0], schedules[0], 0.5)
                states[0].save()
            states[1].attach(memory.clone(), has_state=True)
            for parts in zip(models, optimizers, schedules, strict=True):
                step(*parts, 0.25)
                step(*parts, -0.125)
            for parameter, other in zip(models[0].parameters(), models[1].parameters(), strict=True):
                self.assertTrue(torch.equal(parameter, other), kind)
            self.assertEqual(schedules[0].get_last_lr(), schedules[1].get_last_lr())

    def test_state_that_would_execute_code_is_rejected(self) -> None:
        class Other:
            value = print

            def state_dict(self) -> dict[str, object]:
                return {"value": self.value}

            def load_state_dict(self, state: dict[str, object]) -> None:
                self.value = state["value"]

        model = nn.Linear(1, 1)
        with self.assertRaisesRegex(TypeError, r"Other.state_dict\(\)\['value'\].*print is not allowed"):
            State([model, optim.SGD(model.parameters(), 0.1), Other()])
        with self.assertRaisesRegex(pickle.UnpicklingError, "print is not allowed in training state"):
            loads(dumps(Other().state_dict()))
