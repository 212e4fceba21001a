"""Tests that a restart of ``muster.Run`` keeps the state of a loop, or reports what it loses."""

import math
import pickle
import unittest
from unittest import mock

import muster
import torch
from loops import (
    DATA,
    captured_warnings,
    classify,
    compare,
    loading,
    resuming,
    standard_loop,
    start,
    train,
    two_layers,
)
from muster._host.seeds import seed_unseeded_generators
from torch import nn, optim


class Centered(nn.Linear):
    """A layer that reassigns a buffer."""

    def __init__(self, update):
        super().__init__(4, 3)
        self.register_buffer("center", torch.zeros(4))
        self.update = update
        self.temperature = 1.0

    def forward(self, x):
        self.update(self, x)
        return super().forward(x)


class StateTest(unittest.TestCase):
    def test_reassigned_buffer_is_averaged_like_one_changed_in_place(self):
        def update(layer, x):
            layer.center = 0.9 * layer.center + 0.1 * x.mean(0)

        distance, warnings = compare(standard_loop(classify), lambda: Centered(update))
        self.assertLess(distance, 1e-4)
        self.assertRegex(warnings[0], "buffer center, and an element that several shards .* mean.* step.add")

    def test_changes_that_a_crash_would_lose_are_refused_by_name(self):
        cases = [
            (r"buffer center changed from .*\[4\] to .*\[4, 4\]", lambda layer, x: setattr(layer, "center", x)),
            ("late was added", lambda layer, x: layer.register_buffer("late", x)),
            ("bias was added, replaced", lambda layer, x: setattr(layer, "bias", nn.Parameter(torch.ones(3)))),
        ]
        self.assertEqual(train(*start(model=Centered(lambda layer, x: setattr(layer, "act", nn.ReLU())))), [])
        for pattern, update in cases:
            with self.assertRaisesRegex(RuntimeError, pattern):
                train(*start(model=Centered(update)))

    def test_changes_that_a_restart_may_lose_warn(self):
        model, optimizer, run = start(model=Centered(lambda layer, x: setattr(layer, "temperature", 0.5)))
        self.assertRegex(train(model, optimizer, run)[0], "Centered.temperature changed")
        model, optimizer, run = start()
        self.assertRegex(train(model, optimizer, run, after=lambda _: model[1].eval())[0], r"1 switched .* eval\(\)")

    def test_values_frozen_layers_and_large_counters_survive_a_restart(self):
        def build():
            model = two_layers()
            model.register_buffer("tokens", torch.tensor(0))
            model, optimizer, run = start(model=model)
            run.state = {"best": math.inf, "history": [], "temporary": 1}
            return model, optimizer, run

        def after(step):
            model[0].requires_grad_(False)
            model.tokens += (1 << 40) + 1
            run.state["best"] = torch.tensor(0.5, dtype=torch.bfloat16)
            run.state["history"].append({"step": run.step})
            run.state.pop("temporary", None)

        model, optimizer, run = build()
        train(model, optimizer, run, epochs=2, after=after)
        with resuming(run, 2):
            model, optimizer, run = build()
            run.state["new"] = 7
            train(model, optimizer, run, epochs=2)
        self.assertEqual(run.state, {"best": 0.5, "history": [{"step": 0}, {"step": 1}], "new": 7})
        self.assertEqual((int(model.tokens), model[0].bias.requires_grad), ((1 << 41) + 2, False))

    def test_variable_continues_when_a_finished_run_is_extended(self):
        def loop(run, epochs):
            total = 0
            for step in run.steps(DATA, batch_size=16, epochs=epochs):
                list(step)
                total += run.step
            return total

        first = start()[2]
        self.assertEqual(loop(first, epochs=2), 0 + 1)
        with resuming(first, 5), captured_warnings() as warnings:
            total = loop(start()[2], epochs=5)
        self.assertEqual((total, warnings), (0 + 1 + 2 + 3 + 4, []))

    def test_invalid_use_of_the_state_is_refused(self):
        cases = [
            (RuntimeError, "inner loop changed .* run.state", "inner", 1),
            (pickle.UnpicklingError, "print is not allowed", "after", print),
            (RuntimeError, "grew to .* are reserved", "after", "a" * 300_000),
        ]
        for error, pattern, place, value in cases:
            model, optimizer, run = start()
            with self.assertRaisesRegex(error, pattern):
                train(model, optimizer, run, **{place: lambda *_, run=run, value=value: run.state.update(a=value)})

    def test_changed_settings_apply_on_resume_or_are_refused(self):
        def build(lr, weight_decay=0.1, kind=optim.AdamW):
            model = two_layers()
            optimizer = kind(model.parameters(), lr, weight_decay=weight_decay)
            schedule = optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.5)
            return model, optimizer, muster.Run(model, optimizer, schedule), lambda _: schedule.step()

        model, optimizer, first, after = build(1.0)
        train(model, optimizer, first, epochs=2, after=after)
        with resuming(first, 3):
            with self.assertRaisesRegex(RuntimeError, "started with AdamW, not Adam; .* --fresh"):
                train(*build(1.0, kind=optim.Adam)[:3])
            model, optimizer, run, after = build(4.0, weight_decay=0.2)
            warnings = train(model, optimizer, run, after=after)
        self.assertEqual([optimizer.param_groups[0][key] for key in ("lr", "weight_decay")], [4.0 / 8, 0.2])
        self.assertEqual(len(warnings), 2, warnings)
        self.assertIn("resuming at step 2: lr of AdamW changed from 1.0 to 4.0", warnings[0])
        with loading(run, 3), self.assertRaisesRegex(SystemExit, "already ended at step 3, but lr of AdamW changed"):
            train(*build(2.0)[:3])

    def test_extended_schedule_continues_like_a_run_that_had_it_from_the_start(self):
        def build(length, first_step=0):
            model, optimizer, _ = start()
            schedule = optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
            for _ in range(first_step):
                optimizer.step()
                schedule.step()
            return model, optimizer, muster.Run(model, optimizer, schedule), length, None, lambda _: schedule.step()

        first = build(3)
        train(*first)
        with resuming(first[2], 5):
            extended = build(10)
            self.assertRegex(train(*extended)[0], "T_max of CosineAnnealingLR changed from 3 to 10")
        self.assertAlmostEqual(extended[1].param_groups[0]["lr"], 0.01 / 2)
        # Values that a program restores from its own checkpoint do not count as changed settings.
        with resuming(extended[2], 5):
            restored = build(10, first_step=2)
            self.assertEqual(train(*restored), [])
        self.assertAlmostEqual(restored[1].param_groups[0]["lr"], 0.01 / 2)

    def test_loaded_state_has_the_checksum_of_the_original(self):
        def build():
            model = two_layers()
            optimizer = optim.RMSprop(model.parameters())
            return model, optimizer, muster.Run(model, optimizer)

        model, optimizer, first = build()
        model[0].requires_grad_(False)
        train(model, optimizer, first, after=lambda _: model.requires_grad_(True))
        with resuming(first, 3):
            model, optimizer, run = build()
            model[0].requires_grad_(False)
            train(model, optimizer, run)
        self.assertEqual(run._state.checksum, first._state.checksum)

    def test_unseeded_program_seeds_cuda_before_it_starts(self):
        with mock.patch("torch.initial_seed", return_value=1 << 50), mock.patch("torch.cuda.manual_seed_all") as seed:
            seed_unseeded_generators()
        seed.assert_called_with(0)
