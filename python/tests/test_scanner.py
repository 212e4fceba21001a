"""Tests when a plain loop's unsaved state is compared, and what is reported about it."""

import logging
import time
import unittest
from unittest import mock

import muster
import torch
from launcher import LauncherTest
from loops import DATA, captured_warnings, classify, two_layers
from muster._plan import LaunchPlan
from muster._scan import digests, scanner
from muster._scan.clocks import clock_of
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler
from warm_python import warm_python

HIDDEN_CHANGE = """
import muster, torch

model = torch.nn.Linear(8, 8)
model.weight.requires_grad_(False)
run = muster.Run(model, torch.optim.SGD([model.bias], 0.1))
for step in run.steps(count=30):
    list(step)
    print("reached", run.step + 1, flush=True)
    if run.step + 1 == 9:
        model.weight.data[0, 0] += 1
"""


def train(model, after, *parts, data=DATA, count=3):
    """Call ``after`` with the number of each step, and return the warnings."""
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    batch_size = None if isinstance(data, DataLoader) else 8
    with captured_warnings() as warnings:
        run = muster.Run(model, optimizer, *parts, shards=2)
        for step in run.steps(data, batch_size, count=count):
            for batch in step:
                classify(model, *batch).backward()
            optimizer.step()
            after(run.step + 1)
    return warnings


class ScannerTest(unittest.TestCase):
    def step_of_error(self, change, step_of_change):
        model = two_layers()
        model[0].requires_grad_(False)
        steps = []

        def after(number):
            steps.append(number)
            if number == step_of_change:
                change(model[0].weight)

        with self.assertRaisesRegex(RuntimeError, "0.weight is frozen but has changed"):
            train(model, after, count=20)
        return steps[-1]

    def test_any_element_of_a_frozen_parameter_is_compared_in_the_next_full_scan(self):
        found = [self.step_of_error(lambda weight: weight.data[2, 1].neg_(), step) for step in (1, 3, 5, 9, 17)]
        self.assertEqual(found, [1, 3, 8, 16, 20])

    def test_ordinary_change_of_a_frozen_parameter_is_found_at_once(self):
        self.assertEqual(self.step_of_error(lambda weight: weight[2, 1].neg_(), step_of_change=9), 9)

    def test_digest_of_a_large_tensor_depends_on_the_order_and_on_the_last_byte(self):
        values = torch.randn(1001, 301).bfloat16()
        last_changed = values.clone()
        last_changed[-1, -1] += 1
        variants = [values, values.roll(2, dims=0), -values, last_changed, values.view(-1)[1:]]
        self.assertEqual(len(set(digests.tensor_digests([*variants, values.clone()]))), len(variants))

    def test_one_warning_lists_all_attributes_except_numbers_local_ones_loggers_and_clock_readings(self):
        model = two_layers()
        model.muster_local = ["cache"]
        model.logger = logging.Logger("own")

        def after(number):
            model.logger.setLevel(number)
            vars(model).update(cache=object(), scale=object(), rate=1 / number, t0=time.time(), t1=time.perf_counter())
            for layer in model:
                layer.count = object()

        (warning,) = train(model, after)
        self.assertRegex(
            warning, r'^warning: Sequential.scale, Sequential.\*.count changed.*muster_local = \["scale"\]'
        )

    def test_number_is_no_clock_reading_on_a_machine_that_has_just_booted(self):
        with mock.patch("time.monotonic", return_value=100.0):
            self.assertIsNone(clock_of(2.6592, since=99.0))
            self.assertEqual(clock_of(99.5, since=99.0), "monotonic")

    def test_attribute_that_a_state_dict_leaves_out_is_named(self):
        class Meter:
            saved = 0
            forgotten = 0
            partly = {"saved": 0}  # noqa: RUF012

            def state_dict(self):
                return {"twice": 2 * self.saved, "item": self.partly["saved"]}

            def load_state_dict(self, state):
                self.saved = state["twice"] // 2

        meter = Meter()

        def after(number):
            vars(meter).update(saved=number, forgotten=number, partly={"saved": number, "forgotten": number})

        (warning,) = train(two_layers(), after, meter)
        self.assertRegex(warning, "^warning: Meter.forgotten, Meter.partly changed")

    def test_changes_of_the_data_are_named_except_those_of_set_epoch(self):
        class Rows(TensorDataset):
            def set_epoch(self, epoch):
                self.offset = epoch

        sampler = WeightedRandomSampler([1.0] * len(DATA), len(DATA))
        loader = DataLoader(Rows(*DATA.tensors), 8, sampler=sampler)
        (warning,) = train(two_layers(), lambda number: sampler.weights[3].add_(1), data=loader, count=6)
        self.assertRegex(warning, "^warning: WeightedRandomSampler.weights changed")

    def test_attribute_of_a_parameter_is_named(self):
        def after(number):
            model[0].weight.original = model[0].weight.detach().clone()

        model = two_layers()
        (warning,) = train(model, after)
        self.assertRegex(warning, r'^warning: Sequential.0.weight.original changed.*= \["weight"\] in Linear')
        model = two_layers()
        model[0].muster_local = ["weight"]
        self.assertEqual(train(model, after), [])

    def test_state_of_backward_hooks_is_named(self):
        norms = []
        calls = []
        model = two_layers()
        model[0].weight.register_hook(lambda gradient: norms.append(float(gradient.norm())))
        model[-1].register_full_backward_hook(lambda *arguments: calls.append(1))
        (warning,) = train(model, lambda number: None)
        self.assertIn("backward_hooks[0].norms", warning)
        self.assertIn("backward_hooks[0].calls", warning)

    def test_value_that_cannot_be_compared_is_named(self):
        class Secret(torch.Tensor):
            def numel(self):
                raise PermissionError("no {access}")

        model = two_layers()
        model.huge = torch.empty(1 << 30)
        model.secret = torch.zeros(1).as_subclass(Secret)
        (warning,) = train(model, lambda number: None)
        self.assertIn("Sequential.huge cannot be compared (more than 2 GiB", warning)
        self.assertIn("Sequential.secret cannot be compared (PermissionError: no {access})", warning)

    def test_sliding_windows_count_by_their_memory(self):
        model = two_layers()
        series = torch.zeros(200_000)
        model.windows = series.unfold(0, size=10_000, step=1)
        model.array = model.windows.numpy()
        (warning,) = train(model, lambda number: series.data[77].add_(1))
        self.assertRegex(warning, r"^warning: Sequential.\w+, Sequential.\w+ changed")

    def test_assignment_of_equal_contents_is_no_change(self):
        model = two_layers()
        model.totals = [torch.zeros(2)]
        self.assertEqual(train(model, lambda number: setattr(model, "totals", [torch.zeros(2)])), [])

    def test_only_full_scans_read_whole_values(self):
        totals = []
        with mock.patch.object(scanner, "digest", wraps=digests.digest) as reads:
            train(two_layers(), lambda number: totals.append(reads.call_count), count=15)
        self.assertLess(totals[6], totals[8])
        self.assertEqual(totals[8], totals[14])

    def test_weights_that_pytorch_recomputes_are_not_named(self):
        model = two_layers()
        nn.utils.spectral_norm(model[0])
        self.assertEqual(train(model, lambda number: None), [])

    def test_buffer_may_require_a_gradient(self):
        class Layer(nn.Linear):
            def forward(self, inputs):
                return super().forward(inputs) + self.zero.requires_grad_()

        model = Layer(4, 3)
        model.register_buffer("zero", torch.zeros(()))
        before = model.weight.clone()
        self.assertEqual(train(model, lambda number: None), [])
        self.assertFalse(torch.equal(model.weight, before))

    @mock.patch("muster._loop.handshake.launch_plan", lambda: LaunchPlan(kind="run"))
    def test_sample_that_cannot_be_fingerprinted_is_reported(self):
        class Sample(tuple):
            def tobytes(self):
                raise OSError("closed")

        (warning,) = train(two_layers(), lambda number: None, data=[Sample(row) for row in DATA])
        self.assertIn("could not be fingerprinted (OSError: closed)", warning)


class CheckpointTest(LauncherTest):
    def test_everything_is_compared_before_a_checkpoint(self):
        options = ["--nproc=1", "--shards=1", "--set=checkpoint.every_steps=11"]
        launcher = self.launch(self.folder(main=HIDDEN_CHANGE), *options, command=(warm_python(), "main.py"))
        self.assertEqual(launcher.wait(), 1, launcher.read())
        self.assertIn("weight is frozen but has changed", launcher.read())
        self.assertIn("reached 11", launcher.read())
        self.assertNotIn("reached 12", launcher.read())
