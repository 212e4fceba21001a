"""Tests of parameters that start to train in the middle of a run."""

import unittest

import muster
import torch
from loops import DATA, INPUTS, LABELS, classify, two_layers
from restart_simulation import flat_weights, run_program
from torch import nn, optim
from torch.utils.data import DataLoader


def build(is_added):
    model = two_layers()
    model[0].requires_grad_(False)
    optimizer = optim.AdamW((model[1] if is_added else model).parameters(), 0.05)
    return model, optimizer, optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def unfreeze(model, optimizer, is_added):
    model[0].requires_grad_(True)
    if is_added:
        optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.02, "weight_decay": 0.5})


def train(run, model, optimizer, change):
    for step in run.steps(DATA, 16, 2):
        change()
        for x, y in step:
            classify(model, x, y).backward()
        optimizer.step()


class UnfreezingTest(unittest.TestCase):
    def test_unfrozen_and_added_parameters_match_a_plain_loop_across_restarts(self):
        for is_added in (False, True):
            torch.manual_seed(0)
            plain, optimizer, schedule = build(is_added)
            for number in range(6):
                if number == 3:
                    unfreeze(plain, optimizer, is_added)
                optimizer.zero_grad(set_to_none=True)
                classify(plain, INPUTS, LABELS).backward()
                optimizer.step()
                schedule.step()

            def program(is_added=is_added):
                model, optimizer, schedule = build(is_added)
                run = muster.Run(model, optimizer, schedule, shards=1, unfreeze=[model[0]])
                for step in run.steps(DataLoader(DATA, 16), count=6):
                    if run.step == 3:
                        unfreeze(model, optimizer, is_added)
                    for x, y in step:
                        classify(model, x, y).backward()
                    optimizer.step()
                    schedule.step()
                return model, optimizer

            (model, resumed), _, warnings = run_program(program, crashes=range(1, 7))
            self.assertTrue(torch.equal(flat_weights(model), flat_weights(plain)), is_added)
            self.assertEqual(resumed.state_dict()["param_groups"], optimizer.state_dict()["param_groups"])
            self.assertEqual(warnings, [])

    def test_loading_an_earlier_state_removes_the_added_group(self):
        model, optimizer, _ = build(is_added=True)
        run = muster.Run(model, optimizer, unfreeze=model[0])
        next(run.steps(DATA, 16, 1))
        earlier = run._loop.backend.host.memory.clone()
        unfreeze(model, optimizer, is_added=True)
        run._state.save()
        run._loop.backend.host.memory.copy_(earlier)
        run._state.load()
        self.assertEqual((len(optimizer.param_groups), model[0].weight.requires_grad), (1, False))

    def test_only_declared_frozen_parameters_are_stored(self):
        model, optimizer, _ = build(is_added=False)
        for declared, expected in (((), set()), ([model[0].bias], {"0.bias"})):
            names = [name for name, _ in muster.Run(model, optimizer, unfreeze=declared)._state.tensors]
            self.assertEqual({name for name in names if name.startswith("0.")}, expected)
            self.assertFalse([name for name in names if "0.weight" in name])

    def test_changes_that_cannot_be_restored_are_rejected_by_name(self):
        def with_amsgrad():
            optimizer.add_param_group({"params": model[0].bias.requires_grad_(), "amsgrad": True})

        cases = [
            (r"added to an optimizer .*\(0.weight\); .* unfreeze=", lambda: unfreeze(model, optimizer, True)),
            ("AdamW added 'max_exp_avg_sq'", with_amsgrad),
            ("parameters in a group of AdamW changed", lambda: optimizer.param_groups[0]["params"].pop()),
            ("added to a scheduler's lr_lambdas", lambda: schedule.lr_lambdas.append(abs)),
        ]
        for pattern, change in cases:
            model, optimizer, _ = build(is_added=True)
            schedule = optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1)
            with self.assertRaisesRegex(RuntimeError, pattern):
                train(muster.Run(model, optimizer, schedule, unfreeze=model[0].bias), model, optimizer, change)

    def test_invalid_declarations_are_rejected(self):
        model, optimizer, _ = build(is_added=False)
        with self.assertRaisesRegex(TypeError, "unfreeze takes modules and parameters, got str"):
            muster.Run(model, optimizer, unfreeze=["0.weight"])
        with self.assertRaisesRegex(ValueError, "not a parameter of any model"):
            muster.Run(model, optimizer, unfreeze=[nn.Linear(1, 1)])
