"""Tests of optimizers whose state is not made of float32 tensors with the shapes of their parameters."""

import threading
import unittest
from functools import partial
from types import SimpleNamespace

import custom_optimizer
import loops
import muster
import pytest
import torch
from custom_optimizer import PATTERNS, LowBitSgd, digest, train
from launcher import LauncherTest
from muster._state.state import State
from restart_simulation import flat_weights, run_program
from torch import nn, optim
from warm_python import warm_python


class Custom(optim.SGD):
    """Calls ``action`` with itself and the state of its first parameter, after each step."""

    def __init__(self, model, action, **attributes):
        super().__init__(model.parameters(), 0.1)
        vars(self).update(attributes, action=action)

    def step(self):
        super().step()
        self.action(self, self.state[self.param_groups[0]["params"][0]])


def train_custom(action, after=None, **attributes):
    model = loops.two_layers()
    optimizer = Custom(model, action, **attributes)
    loops.train(model, optimizer, muster.Run(model, optimizer, shards=2), after=after and (lambda _: after(optimizer)))
    return optimizer.state[model[0].weight]


class Combined(optim.Optimizer):
    """The class from docs/reference/pytorch.md."""

    def __init__(self, *parts):
        super().__init__([group for part in parts for group in part.param_groups], {})
        self.parts = parts

    def step(self, closure=None):
        loss = closure() if closure else None
        groups = iter(self.param_groups)
        for part in self.parts:
            part.state = self.state
            part.param_groups = [next(groups) for _ in part.param_groups]
            part.step()
        return loss


class OptimizersTest(unittest.TestCase):
    def test_state_of_any_type_survives_restarts(self):
        for dtype in torch.float32, torch.bfloat16:
            (_, optimizer), _, warnings = run_program(partial(train, dtype=dtype), crashes=[0, 1, 2, 5])
            self.assertEqual((digest(optimizer), warnings), (digest(train(dtype=dtype)[1]), []))
            first, second = (optimizer.state[parameter] for parameter in optimizer.param_groups[0]["params"][:2])
            self.assertIs(first["table"], second["table"])
            self.assertEqual(first["patterns"].view(torch.int32).tolist(), PATTERNS.tolist())

    def test_state_keeps_its_size_and_the_trial_changes_nothing(self):
        model = nn.Linear(100, 10)
        gradient = model.bias.grad = torch.ones(10)
        optimizer = LowBitSgd(model.parameters(), 0.1, wide=[model.bias])
        before = flat_weights(model)
        sizes = dict(State([model, optimizer]).tensors)
        self.assertEqual([sizes[f"optimizer.0.{name}.momentum.codes"] for name in ("weight", "bias")], [[250], [5]])
        self.assertTrue(torch.equal(flat_weights(model), before))
        self.assertEqual((optimizer.state, optimizer.table, model.weight.grad), ({}, None, None))
        self.assertIs(model.bias.grad, gradient)

    def test_step_after_the_loop_leaves_the_saved_state_unchanged(self):
        run, optimizer = train()
        memory = run._loop.backend.host.memory.view(torch.int32)
        saved = memory.clone()
        for parameter in optimizer.param_groups[0]["params"]:
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        self.assertTrue(torch.equal(memory, saved))

    def test_space_is_reserved_for_lists_of_tensors(self):
        def action(_, state):
            state.setdefault("factors", [torch.zeros(400, 400)])[0].add_(1)

        state = run_program(partial(train_custom, action), crashes=[2])[0]
        self.assertEqual(state["factors"][0].unique().tolist(), [3])

    def test_optimizers_that_share_one_state_survive_restarts(self):
        def program():
            model = loops.two_layers()
            optimizer = Combined(optim.AdamW(model[0].parameters()), optim.RMSprop(model[1].parameters()))
            self.assertEqual(loops.train(model, optimizer, muster.Run(model, optimizer, shards=2)), [])
            return digest(optimizer)

        self.assertEqual(run_program(program, crashes=[1])[0], run_program(program)[0])

    def test_attributes_that_do_not_carry_state_are_accepted(self):
        def action(optimizer, state):
            with optimizer.lock:
                optimizer.last_count = state["count"] = state.get("count", 0) + 1

        self.assertEqual(train_custom(action, lock=threading.Lock(), last_count=0)["count"], 3)

    def test_attribute_without_an_effect_on_the_update_is_only_named(self):
        def action(optimizer, state):
            state["count"] = state.get("count", 0) + 1
            optimizer.param_groups[0]["params"][0].data.div_(optimizer.scratch.fill_(state["count"]))
            optimizer.num_calls += 1

        model = loops.two_layers()
        optimizer = Custom(model, action, scratch=torch.zeros(()), num_calls=0)
        (warning,) = loops.train(model, optimizer, muster.Run(model, optimizer, shards=2))
        self.assertRegex(warning, "Custom.num_calls, Custom.scratch changed.* state or param_groups")

    def test_state_in_an_attribute_is_refused(self):
        cases = [
            (0, lambda self: setattr(self, "hidden", self.hidden + 1) or self.hidden),
            ([], lambda self: self.hidden.append(None) or len(self.hidden)),
            (SimpleNamespace(total=torch.zeros(1)), lambda self: self.hidden.total.data.add_(1)),
            (torch.Generator(), lambda self: torch.rand(1, generator=self.hidden)),
        ]

        def shift(next_offset, optimizer, _):
            optimizer.param_groups[0]["params"][0].data.add_(next_offset(optimizer))

        for value, next_offset in cases:
            with self.subTest(value), self.assertRaisesRegex(TypeError, "Custom.hidden changes in a step"):
                train_custom(partial(shift, next_offset), hidden=value)
        model = loops.two_layers()
        inner = optim.Adam(model.parameters())
        with self.assertRaisesRegex(TypeError, "Custom.inner changes in a step"):
            muster.Run(model, Custom(model, lambda self, _: self.inner.step(), inner=inner))
        self.assertFalse(inner.state)

    def test_state_that_cannot_be_restored_is_refused(self):
        with self.assertRaisesRegex(TypeError, r"Custom.state\[0\]\['projector'\], of type SimpleNamespace"):
            train_custom(lambda _, state: state.update(projector=SimpleNamespace()))
        with self.assertRaisesRegex(TypeError, "Custom.state has keys"):
            train_custom(lambda self, _: self.state[id(self)])
        for later in torch.full([2], 0.5), torch.zeros(3, dtype=torch.uint8):
            with self.assertRaisesRegex(RuntimeError, "Custom changed the shape or type of 'codes' for 0.weight"):
                train_custom(
                    lambda self, state: state.update(codes=self.codes.clone()),
                    after=lambda self, later=later: setattr(self, "codes", later),
                    codes=torch.zeros(2, dtype=torch.uint8),
                )

    def test_sharding_is_refused_by_name(self):
        model = loops.two_layers()
        with self.assertRaisesRegex(TypeError, "LowBitSgd cannot be sharded.*--shard-optimizer"):
            State([model, LowBitSgd(model.parameters(), 0.1)]).shard_optimizers(gather=None)


class RanksTest(LauncherTest):
    @pytest.mark.full
    def test_state_survives_a_kill_and_a_checkpoint(self):
        folder = self.folder()
        command = [warm_python(), custom_optimizer.__file__]
        options = ["--shards=4", "--checkpoint-every=4"]
        failed = self.launch(folder, "--nproc=2", *options, command=command, FAIL="1")
        self.assertEqual((failed.wait(), (folder / "killed").exists()), (1, True), failed.read())
        (folder / "killed").unlink()
        resumed = self.launch(folder, "--nproc=1", *options, command=command)
        self.assertEqual((resumed.wait(), (folder / "killed").exists()), (0, False), resumed.read())
        self.assertIn(f"digest {digest(train()[1])}", resumed.read())
