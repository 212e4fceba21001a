"""Tests of ``muster.Run`` in a single process, with a model on a GPU."""

import os
import unittest
from unittest import mock

import custom_optimizer
import muster
import torch
from device_case import GPU
from launch_plans import planned
from loops import captured_warnings
from muster._checks.devices import warn_if_unassigned
from muster._state.optimizer_slots import _create_proxy, find_layout
from muster._tensors.memory import pin
from restart_simulation import run_program
from torch import nn


class Average:
    """An object with tensors on both sides, one of which does not exist before the first step."""

    def __init__(self, device, size):
        self.tensors = {"shadow": (torch.zeros(size, device=device),), "count": torch.zeros(1)}

    def state_dict(self):
        return self.tensors

    def load_state_dict(self, state):
        self.tensors = state


def train_with_average(device, size=2):
    """Return the device types of the shadow, the count, the late tensor and the value in ``run.state``."""
    model = nn.Linear(2, 2, bias=False).to(device)
    average = Average(device, size)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, average, shards=1)
    run.state["best"] = torch.ones(2, device=device)
    for step in run.steps(count=2):
        for _ in step:
            model.weight.square().mean().backward()
        optimizer.step()
        average.tensors.setdefault("late", model.weight.detach().clone())
    (shadow,), count, late = average.tensors.values()
    return [tensor.device.type for tensor in (shadow, count, late, run.state["best"])]


class HostCopyTest(unittest.TestCase):
    def setUp(self):
        self.addCleanup(torch.use_deterministic_algorithms, False)

    def test_deterministic_algorithms_are_enabled_unless_the_program_has_chosen(self):
        def mode(warn_only=False, **options):
            torch.use_deterministic_algorithms(warn_only, warn_only=warn_only)
            model = nn.Linear(2, 2).to(GPU)
            muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), **options)
            return torch.get_deterministic_debug_mode()

        self.assertEqual([mode(), mode(warn_only=True), mode(deterministic=False)], [2, 1, 0])

    def test_determinism_covers_flash_attention_and_fills_no_memory(self):
        torch.use_deterministic_algorithms(False)
        torch.utils.deterministic.fill_uninitialized_memory = True
        with mock.patch.dict(os.environ):
            os.environ.pop("FLASH_ATTENTION_DETERMINISTIC", None)
            train_with_average(GPU)
            self.assertEqual(os.environ["FLASH_ATTENTION_DETERMINISTIC"], "1")
        self.assertFalse(torch.utils.deterministic.fill_uninitialized_memory)

    def test_tensors_of_objects_return_to_their_device(self):
        def resume(before, after):
            return run_program(lambda: train_with_average(before), [1], lambda: train_with_average(after))[0]

        # The initial tensors decide, so the late one arrives on the CPU.
        self.assertEqual(resume(GPU, GPU), ["cuda", "cpu", "cpu", "cuda"])
        self.assertEqual(resume(GPU, "cpu"), ["cpu"] * 4)
        self.assertEqual(resume("cpu", GPU), ["cuda", "cpu", "cpu", "cuda"])

    def test_large_tensors_of_objects_cause_a_warning(self):
        self.assertIn("1 MiB on the GPU", str(run_program(lambda: train_with_average(GPU, size=1 << 18))[2]))
        self.assertNotIn("on the GPU", str(run_program(lambda: train_with_average(GPU))[2]))

    def test_unassigned_gpu_causes_a_warning_with_several_ranks(self):
        def count(device, **fields):
            with planned(**fields), captured_warnings() as warnings:
                warn_if_unassigned(torch.device(device))
            return len(warnings)

        self.assertEqual(count("cuda", is_first=False), 1)
        self.assertEqual(count("cuda", is_first=False, has_gpu=True), 0)
        self.assertEqual(count("cuda", is_first=True), 0)
        self.assertEqual(count("cpu", is_first=False), 0)

    def test_gradients_and_restored_state_keep_their_strides_and_device(self):
        def program():
            model = nn.Conv2d(3, 4, 2, bias=False).to(GPU, memory_format=torch.channels_last)
            optimizer = torch.optim.RMSprop(model.parameters(), 0.1, foreach=False)
            optimizer.param_groups[0]["scale"] = torch.ones((), device=GPU)
            for step in muster.Run(model, optimizer, shards=2).steps(count=2):
                for _ in step:
                    model.weight.square().sum().backward()
                optimizer.step()
                tensors = model.weight.grad, optimizer.state[model.weight]["square_avg"]
                found = [tensor.stride() for tensor in tensors], optimizer.param_groups[0]["scale"].device
            return found

        self.assertEqual(run_program(program, crashes=[1])[0], ([(12, 1, 6, 3)] * 2, GPU))

    def test_quantized_optimizer_state_returns_to_the_device(self):
        _, optimizer = run_program(lambda: custom_optimizer.train(GPU), crashes=[1, 4])[0]
        self.assertEqual(custom_optimizer.digest(optimizer), custom_optimizer.digest(custom_optimizer.train()[1]))

    def test_trial_step_sees_the_values_of_each_group(self):
        class Anchored(torch.optim.SGD):
            """Like Prodigy, keeps the initial values only if they are not all zero."""

            def step(self):
                for (parameter,) in (group["params"] for group in self.param_groups):
                    self.state[parameter]["p0"] = parameter.data.clone() if parameter.any() else torch.zeros(())

        parameters = [nn.Parameter(create(3, device=GPU)) for create in (torch.zeros, torch.ones)]
        optimizer = Anchored([{"params": [parameter]} for parameter in parameters])
        self.assertEqual([slot.shape for slot in find_layout(optimizer, set(map(id, parameters))).slots], [(), (3,)])

    def test_trial_step_copies_one_parameter_of_each_shape(self):
        parameters = [nn.Parameter(torch.ones(shape, device=GPU)) for shape in [(4, 3), (3,)] * 5]
        with mock.patch("muster._state.optimizer_slots._create_proxy", wraps=_create_proxy) as create:
            slots = find_layout(torch.optim.Adafactor(parameters), set(map(id, parameters))).slots
        self.assertEqual(create.call_count, 2)
        self.assertEqual([slot.key for slot in slots], ["col_var", "row_var", "step", "step", "variance"] * 5)

    def test_pinned_memory_is_unpinned_and_a_failure_to_pin_is_cleared(self):
        runtime = mock.Mock()
        memory = torch.zeros(8)
        for code, num_launches in [(0, 0), (2, 1)]:
            runtime.cudaHostRegister.return_value = code
            launch = mock.Mock(side_effect=RuntimeError("CUDA error: out of memory"))
            with mock.patch("torch.cuda.cudart", lambda: runtime), mock.patch("torch.ones", launch):
                pin(memory, GPU, set())
            runtime.cudaHostRegister.assert_called_with(memory.data_ptr(), 32, 0)
            self.assertEqual(launch.call_count, num_launches)
            runtime.cudaHostUnregister.assert_called_once_with(memory.data_ptr())
