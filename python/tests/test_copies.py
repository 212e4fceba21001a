"""Tests that a run does not copy its state, and that evaluation cannot change the state."""

import io
import itertools
import os
import platform
import subprocess
import sys
import unittest
from unittest import mock

import muster
import pytest
import torch
from launch_plans import plan_variables
from loops import DATA, classify, start, train, two_layers
from muster._state import protection
from muster._state.optimizer_slots import ELEMENTWISE, find_layout
from muster._state.protection import Baseline
from restart_simulation import flat_weights
from torch import nn, optim
from torch.profiler import profile


def largest_allocation(function):
    with profile(profile_memory=True) as recording:
        function()
    return max(event.cpu_memory_usage for event in recording.events())


# Prints whether a block of the size of the model's gradient is mapped separately, and so unmapped when it is freed.
MAPS_GRADIENT = """
import ctypes, muster, torch
class Info(ctypes.Structure):
    _fields_ = [("counts", ctypes.c_size_t * 4), ("mapped_bytes", ctypes.c_size_t), ("rest", ctypes.c_size_t * 5)]
info = ctypes.CDLL(None).mallinfo2
info.restype = Info
model = torch.nn.Linear(4096, 2560, bias=False)
steps = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=1).steps(count=1)
next(steps)
before = info().mapped_bytes
gradient = torch.empty_like(model.weight)
print(info().mapped_bytes > before)
"""


def glibc_version():
    name, version = platform.libc_ver()
    return tuple(map(int, version.split("."))) if name == "glibc" else ()


class CopiesTest(unittest.TestCase):
    @pytest.mark.full
    @unittest.skipUnless(glibc_version() >= (2, 33), "mallinfo2 needs glibc 2.33")
    def test_large_gradients_come_from_the_heap_only_with_the_default_settings(self):
        def is_mapped(**variables):
            command = [sys.executable, "-c", MAPS_GRADIENT]
            return subprocess.check_output(command, env={**os.environ, **variables}, text=True).strip()

        tunables = "glibc.malloc.mmap_threshold=33554432"
        defaults = {"GLIBC_TUNABLES": tunables, **plan_variables(allocator_defaults=tunables)}
        self.assertEqual(is_mapped(**defaults), "False")
        self.assertEqual(is_mapped(**{**defaults, "GLIBC_TUNABLES": ""}), "True")

    def test_run_allocates_nothing_of_the_size_of_a_parameter(self):
        model = nn.Linear(1024, 1024)
        optimizer = optim.AdamW(model.parameters())

        def program():
            run = muster.Run(model, optimizer, shards=1)
            next(run.steps(count=1))
            with run._state.protecting_parameters(run._loop.backend.host.memory_file, Baseline()):
                model.weight.sum()
            run._loop.backend.detach()

        self.assertLess(largest_allocation(program), model.weight.numel())

    def test_adam_state_is_created_in_shared_memory(self):
        model, optimizer, run = start()

        def check(_):
            memory = run._loop.backend.host.memory
            self.assertIn("exp_avg", optimizer.state[model[0].weight])
            for value in optimizer.state[model[0].weight].values():
                self.assertIn(value.data_ptr(), range(memory.data_ptr(), memory.data_ptr() + 4 * len(memory)))

        train(model, optimizer, run, epochs=1, after=check)

    def test_optimizer_state_found_with_tiny_parameters_matches_full_size(self):
        parameters = [nn.Parameter(torch.ones(shape)) for shape in ((), (1,), (2,), (3, 4))]
        trained = {id(parameter) for parameter in parameters}
        for kind in ELEMENTWISE:
            options = {"momentum": 0.9} if kind in (optim.SGD, optim.RMSprop) else {}
            tiny, full = (
                [
                    (id(slot.parameter), *slot[1:])
                    for slot in find_layout(cls(parameters, 0.1, **options), trained).slots
                ]
                for cls in (kind, type("Subclass", (kind,), {}))
            )
            self.assertTrue(tiny)
            self.assertEqual(tiny, full, kind)

    def test_torch_save_writes_only_the_tensors_that_it_is_given(self):
        model, optimizer, run = start()

        def check(_=None):
            file = io.BytesIO()
            torch.save([model.state_dict(), optimizer.state_dict()], file)
            self.assertLess(file.tell(), 20_000)

        train(model, optimizer, run, after=check)
        check()

    def test_evaluation_cannot_change_trainable_parameters(self):
        def weights(dtype, is_changed):
            torch.manual_seed(0)
            model = two_layers().to(dtype)
            optimizer = optim.AdamW(model.parameters(), 0.01)
            run = muster.Run(model, optimizer, shards=2)

            def measure(_):
                before = run._loop.backend.host.memory.clone()
                if is_changed:
                    model[0].weight.data[3, 1] = 7
                    model[0].bias.zero_()
                    model[1].weight.data = torch.ones(3, 8, dtype=dtype)
                # A crash at this point must find the state intact.
                self.assertTrue(torch.equal(run._loop.backend.host.memory.view(torch.int32), before.view(torch.int32)))
                return {}

            run.evaluate(DATA, measure, 1)
            for step in run.steps(DATA, 16, 3):
                for x, y in step:
                    classify(model, x.to(dtype), y).backward()
                optimizer.step()
            return flat_weights(model)

        for dtype in (torch.float32, torch.bfloat16):
            self.assertTrue(torch.equal(weights(dtype, True), weights(dtype, False)), dtype)

    def test_evaluation_that_changes_a_frozen_parameter_is_rejected(self):
        model = two_layers()
        model[0].requires_grad_(False)
        model, optimizer, run = start(model=model)
        run.evaluate(DATA, lambda _: {"value": model[0].weight.data[3, 1].add_(1)}, 1)
        with self.assertRaisesRegex(RuntimeError, "an evaluation changed the frozen parameter 0.weight"):
            train(model, optimizer, run)

    def test_frozen_parameter_is_read_three_times_per_evaluation_and_a_late_change_is_rejected(self):
        def evaluate(changing_batch):
            model = two_layers()
            model[0].requires_grad_(False)
            model, optimizer, run = start(model=model)
            batches = itertools.count()

            def measure(_):
                if next(batches) == changing_batch:
                    model[0].weight.data[3, 1] += 1
                return {}

            run.evaluate(DATA, measure, every=3, batch_size=2)
            with mock.patch.object(protection, "tensor_fingerprints", wraps=protection.tensor_fingerprints) as read:
                for step in run.steps(DATA, 16, 3):
                    for x, y in step:
                        classify(model, x, y).backward()
                    optimizer.step()
            self.assertGreater(next(batches), 5)
            return sum(any(tensor is model[0].weight for tensor in call.args[0]) for call in read.call_args_list)

        self.assertEqual(evaluate(changing_batch=None), 3)
        with self.assertRaisesRegex(RuntimeError, "an evaluation changed the frozen parameter 0.weight"):
            evaluate(changing_batch=4)

    def test_frozen_parameter_may_be_reassigned_only_to_equal_values(self):
        def reassign(offset):
            model = two_layers()
            model[0].requires_grad_(False)
            train(*start(model=model), after=lambda _: setattr(model[0].bias, "data", model[0].bias + offset))

        reassign(0)
        with self.assertRaisesRegex(RuntimeError, "0.bias is frozen but has changed"):
            reassign(1)
