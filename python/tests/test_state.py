"""Tests of saving and loading the training state, of values that cannot be saved, and of runs without optimizers."""

from __future__ import annotations

import pickle
import threading
import unittest
from collections.abc import Callable
from types import SimpleNamespace

import muster
import torch
from loops import INPUTS, start, train
from muster._serialize import dumps, loads
from muster._state.state import State
from restart_simulation import run_program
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

    def test_value_that_cannot_be_restored_is_named(self) -> None:
        cycle: list[object] = []
        cycle.append(cycle)
        cases = [
            (lambda: 0, ", of type function, cannot be saved"),
            (threading.Lock(), ", of type lock, cannot be saved"),
            (SimpleNamespace(), ", of type SimpleNamespace, cannot be saved"),
            (cycle, r"\[0\] refers to its own container"),
        ]
        for value, problem in cases:
            model, optimizer, run = start()
            run.state["history"] = [1, {"item": value}]
            with self.assertRaisesRegex(TypeError, rf"run.state\['history'\]\[1\]\['item'\]{problem}"):
                next(run.steps(count=1))
            self.assertFalse(run._loop.has_started)

            contents = {"items": []}
            model, optimizer, run = start(SimpleNamespace(state_dict=contents.copy, load_state_dict=contents.update))
            with self.assertRaisesRegex(TypeError, rf"SimpleNamespace.state_dict\(\)\['items'\]\[0\]{problem}"):
                train(
                    model,
                    optimizer,
                    run,
                    after=lambda _, contents=contents, value=value: contents["items"].append(value),
                )
            self.assertEqual(run._state._object_area.read()[0]["others"], [{"items": []}])

    def test_k_means_needs_no_optimizer_or_model(self) -> None:
        def totals(points: torch.Tensor, centers: torch.Tensor) -> dict[str, torch.Tensor]:
            members = nn.functional.one_hot(torch.cdist(points, centers).argmin(1), len(centers)).float()
            return {"points": members.T @ points, "counts": members.sum(0)[:, None]}

        def program(has_model: bool) -> torch.Tensor:
            model = nn.Module()
            model.register_buffer("centers", INPUTS[:3].clone())
            run = muster.Run(model, shards=4) if has_model else muster.Run(shards=4)
            run.state["centers"] = INPUTS[:3].clone()
            values = model._buffers if has_model else run.state
            for step in run.steps(INPUTS, 16, 4):
                for points in step:
                    step.add(**totals(points, values["centers"]))
                values["centers"] = step.sums["points"] / step.sums["counts"]
            return values["centers"]

        expected = INPUTS[:3]
        for _ in range(4):
            expected = torch.div(*totals(INPUTS, expected).values())
        for has_model in (True, False):
            centers, _, warnings = run_program(lambda has_model=has_model: program(has_model), crashes=[1, 3])
            # The sums differ only in their order.
            torch.testing.assert_close(centers, expected, rtol=0, atol=1e-6)
            self.assertEqual(warnings, [])

    def test_optimizer_that_is_not_passed_is_rejected(self) -> None:
        model = nn.Linear(1, 1)
        run = muster.Run(model)
        optimizer = optim.Adam(model.parameters())
        with self.assertRaisesRegex(TypeError, f"{type(optimizer).__name__} was not passed to muster.Run"):
            next(run.steps(count=1))
