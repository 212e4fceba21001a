"""Tests of the buffers that a step changes, leaves constant, or must not change."""

import tempfile
import unittest
from unittest import mock

import muster
import numpy
import torch
from loops import captured_warnings
from muster._state import large_buffers
from restart_simulation import run_program
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

LOADER = DataLoader(TensorDataset(torch.arange(6)), batch_size=6)
# The first size has a place in the gradient area. The second is watched, and the third has no place.
SIZES = (6, large_buffers.MIN_LARGE_SIZE, 1 << 19)


def train(buffer, inner=None, after=None, num_steps=1, evaluate=None):
    """Train with three shards of two samples. Returns the buffer and the warnings."""
    model = nn.Linear(1, 1)
    model.register_buffer("memory", buffer)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, shards=3)
    if evaluate:
        run.evaluate(LOADER, lambda _: evaluate(model) or {"loss": 0.0}, every=1)
    muster_local = ["warnings"]  # noqa: F841
    with captured_warnings() as warnings:
        for step in run.steps(LOADER, epochs=num_steps):
            for (rows,) in step:
                model(rows[:, None].float()).mean().backward()
                if inner:
                    inner(model, rows, run.step)
            optimizer.step()
            if after:
                after(model, run.step)
    return model.memory, warnings


class ChangedBufferTest(unittest.TestCase):
    def test_element_that_one_shard_writes_gets_its_exact_value(self):
        values = {torch.int64: (1 << 60) + 1, torch.float64: 0.1, torch.float32: 0.1, torch.bool: True}
        for size in SIZES:
            for dtype, value in values.items():
                expected = torch.zeros(size, dtype=dtype)
                expected[:6] = value
                found, warnings = train(
                    expected * False, lambda model, rows, _, value=value: model.memory.__setitem__(rows, value)
                )
                self.assertTrue(torch.equal(found, expected), (size, dtype))
                self.assertEqual(warnings, [])

    def test_element_takes_the_mean_of_the_shards_that_changed_it(self):
        def inner(model, rows, _):
            if rows[0] == 0:
                model.memory += 6
            elif rows[0] == 2:
                model.memory[:2] += 2

        for size in SIZES:
            for dtype in (torch.float32, torch.float64, torch.int64):
                found, warnings = train(torch.ones(size, dtype=dtype), inner)
                torch.testing.assert_close(found[:4], torch.tensor([5, 5, 7, 7], dtype=dtype))
                self.assertIn("the buffer memory", str(warnings))

    def test_shards_that_leave_an_infinite_minimum_alone_do_not_count(self):
        def inner(model, rows, _):
            if rows[0]:
                model.memory.clamp_(max=float(rows[0]))

        self.assertAlmostEqual(float(train(torch.tensor(torch.inf), inner)[0]), 3.0, places=5)

    def test_counter_of_forward_passes_advances_by_one(self):
        self.assertEqual(
            train(torch.tensor(1 << 40), lambda model, *_: model.memory.add_(1), num_steps=2)[0], (1 << 40) + 2
        )

    def test_late_write_through_data_is_combined_and_survives_a_restart(self):
        def inner(model, rows, step):
            if step in (10, 11):
                model.memory.data[rows] += step

        for crashes in ([], [11]):
            found, _ = run_program(lambda: train(torch.zeros(SIZES[2]), inner, num_steps=13), crashes)[0]
            self.assertEqual(found[:7].tolist(), [21] * 6 + [0])

    def test_writes_to_memory_of_numpy_are_found_whenever_they_begin(self):
        def program(first_step):
            def inner(model, rows, step):
                if step >= first_step and step % 3 == 0:
                    model.memory.data[rows] += 1

            array = numpy.zeros(SIZES[1], "float32")
            train(torch.from_numpy(array), inner, num_steps=12)
            return array[0]

        self.assertEqual(program(first_step=0), 4)
        self.assertEqual([run_program(lambda: program(first_step=6), crashes)[0] for crashes in ([], [7])], [2, 2])

    def test_late_write_through_numpy_is_refused(self):
        array = numpy.zeros(SIZES[1], "float32")
        with self.assertRaisesRegex(RuntimeError, "the buffer memory was constant, but has changed .* --fresh"):
            train(torch.from_numpy(array), after=lambda _, step: array.fill(step >= 6), num_steps=12)

    def test_memory_of_numpy_that_has_changed_once_is_always_compared(self):
        def inner(model, _, step):
            model.memory.data[0] += step in (6, 11)

        def program():
            buffer = torch.from_numpy(numpy.zeros(SIZES[1], "float32"))
            return train(buffer, inner, lambda model, step: step or model.memory[9:].add_(1), num_steps=12)[0][0]

        self.assertEqual([run_program(program, crashes)[0] for crashes in ([], [2])], [2, 2])

    def test_placeholder_of_nan_does_not_count_as_a_change(self):
        def inner(model, rows, _):
            model.memory[rows] = 3

        self.assertEqual(train(torch.full([6], torch.nan), inner)[0].tolist(), [3] * 6)

    def test_change_in_the_update_is_saved_and_one_in_an_evaluation_is_discarded(self):
        def program():
            def after(model, step):
                model.memory[step] = 1

            return train(torch.zeros(SIZES[2]), None, after, 8, lambda model: model.memory.data.fill_(5) is None)[0]

        self.assertEqual(run_program(program, crashes=[7])[0][:9].tolist(), [1] * 8 + [0])


class ConstantBufferTest(unittest.TestCase):
    def test_large_buffer_is_read_only_in_scheduled_comparisons(self):
        for buffer in (torch.ones(SIZES[2]), torch.from_numpy(numpy.arange(SIZES[2]) << 30)):
            reads = []
            with (
                mock.patch.object(large_buffers, "as_integers", wraps=large_buffers.as_integers) as compare,
                mock.patch("muster._state.tables.Tables.write", autospec=True) as write,
            ):

                def after(model, _, reads=reads, compare=compare, write=write):
                    reads.append((compare.call_count + write.call_count, id(large_buffers.copy_buffer(model.memory))))

                train(buffer, lambda model, rows, _: model.memory[rows], after, 15, lambda model: None)
            self.assertEqual(len(set(reads[8:])), 1)

    def test_unusual_buffers_survive_a_restart(self):
        expanded = torch.arange(4.0).expand(SIZES[1], 4)
        for buffer in (expanded, torch.ones(SIZES[1], dtype=torch.complex64).conj(), torch.ones(0, dtype=torch.bool)):
            found, _ = run_program(lambda buffer=buffer: train(buffer, num_steps=2), crashes=[1])[0]
            self.assertIs(found, buffer)

    def test_sparse_buffer_is_constant_or_refused(self):
        changes = {
            "memory has changed, but a sparse tensor is not saved": lambda model, _: model.memory.mul_(2),
            "memory was added, replaced or removed": lambda model, _: setattr(model, "memory", model.memory * 2),
        }
        for convert in (torch.Tensor.to_sparse, torch.Tensor.to_sparse_csr):
            found, _ = train(
                convert(torch.eye(3)), lambda model, *_: model.memory @ torch.ones(3, 1), None, 2, lambda _: None
            )
            self.assertTrue(torch.equal(found.to_dense(), torch.eye(3)))
            for message, change in changes.items():
                with self.assertRaisesRegex(RuntimeError, message):
                    train(convert(torch.eye(3)), after=change)

    def test_export_leaves_out_a_sparse_buffer(self):
        model = nn.Linear(1, 1)
        model.register_buffer("adjacency", torch.eye(2).to_sparse())
        with tempfile.TemporaryDirectory() as folder, captured_warnings() as warnings:
            muster.Run(model, torch.optim.SGD(model.parameters())).export(f"{folder}/model.safetensors")
            self.assertEqual(load_file(f"{folder}/model.safetensors").keys(), {"weight", "bias"})
        self.assertIn("cannot hold the sparse buffer adjacency", str(warnings))
