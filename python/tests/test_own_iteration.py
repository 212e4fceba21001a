"""Tests that a loader with its own iteration gives training and validation the batches that a plain loop gets."""

import os
import subprocess
import sys
import unittest
from functools import partial
from pathlib import Path
from unittest import mock

import own_loaders as own
import pytest
import torch
from launcher import MUSTER, TIMEOUT_S, LauncherTest
from loops import INPUTS, LABELS, classify, start, two_layers
from muster._data.bypass import Bypass
from restart_simulation import flat_weights, run_program
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, TensorDataset


def rows():
    return TensorDataset(INPUTS.clone(), LABELS.clone())


class Augmented(Dataset):
    def __init__(self):
        self.noise = torch.Generator().manual_seed(2)

    def __len__(self):
        return len(INPUTS)

    def __getitem__(self, index):
        return INPUTS[index] + torch.randn(4) + torch.randn(4, generator=self.noise), LABELS[index]


class Streamed(IterableDataset):
    def __iter__(self):
        return zip(INPUTS, LABELS, strict=True)


# Each has more batches than a measurement reads.
DIFFERING = {
    "scaling": lambda: own.Scaling(rows(), 3),
    "stream": lambda: own.Scaling(Streamed(), 3),
    "repeats": lambda: own.Threaded(rows(), 3, repeats=3),
    "iterator": lambda: own.Filtering(rows(), 3),
    "wrapper": lambda: own.Prefetching(DataLoader(rows(), 3)),
    "endless": lambda: own.Endless(DataLoader(rows(), 2)),
    "started": lambda: own.Started(DataLoader(rows(), 2)),
    "slices": lambda: own.Slicing(rows(), 3),
    "cache": lambda: own.Caching(own.Noisy(DataLoader(rows(), 3))),
    "generator": lambda: own.Noisy(DataLoader(rows(), 3)),
    "third epoch": lambda: own.ChangingLater(rows(), 3),
    "length": lambda: own.Shortened(rows(), 3),
    "filter": lambda: own.Skipping(rows(), 3),
    "dataset": lambda: own.Rotating(rows(), 3),
}


def train(loader, model=None, **options):
    """Return the weights, and the epoch and the inputs of each step."""
    model, optimizer, run = start(model=model, reserve_bytes=1 << 16)
    run.state["steps"] = []
    for step in run.steps(loader, **options):
        size = step.batch_size
        for inputs, labels in step:
            classify(model, inputs, labels).backward()
            step.gather(inputs=inputs[:, 0])
        optimizer.step()
        assert size == len(step.gathered["inputs"])
        run.state["steps"].append((step.epoch, step.gathered["inputs"].tolist()))
    return flat_weights(model).tolist(), run.state["steps"]


def train_plainly(loader, epochs, accumulate=1):
    torch.manual_seed(0)
    model = two_layers()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    steps = []
    for epoch in range(epochs):
        batches = list(loader)
        for first in range(0, len(batches), accumulate):
            inputs, labels = map(torch.cat, zip(*batches[first : first + accumulate], strict=True))
            optimizer.zero_grad()
            classify(model, inputs, labels).backward()
            optimizer.step()
            steps.append((epoch, inputs[:, 0].tolist()))
    return flat_weights(model).tolist(), steps


def bypassing_all():
    """Read every loader by index, as the releases did that never called ``__iter__``."""
    return mock.patch("muster._data.bypass._passes_on", return_value=True)


class OwnIterationTest(unittest.TestCase):
    def assert_like(self, found, expected):
        self.assertEqual(found[1], expected[1])
        # The shards' gradients are scaled and added in another order.
        torch.testing.assert_close(found[0], expected[0], rtol=0, atol=1e-5)

    @pytest.mark.full
    def test_training_gets_the_batches_of_a_plain_loop_through_restarts(self):
        for name, create in DIFFERING.items():
            for accumulate in 1, 4:
                with self.subTest(name, accumulate=accumulate):

                    def program(create=create, accumulate=accumulate):
                        return train(create(), epochs=4, accumulate=accumulate)

                    expected = run_program(program)
                    self.assert_like(expected[0], train_plainly(create(), 4, accumulate))
                    found = run_program(program, crashes=[1, 2, 3, 6, 7, 12, 14])
                    self.assertEqual(found[:2], expected[:2])
                    self.assertEqual([text for text in found[2] if "is not saved" in text], [])
                    # The other loaders start an epoch without reading the earlier ones.
                    replays = any("read the earlier epochs again" in text for text in found[2])
                    self.assertEqual(replays, name in ("endless", "started"))

    @pytest.mark.full
    def test_validation_gets_the_batches_of_a_plain_loop(self):
        def measure(batch):
            return {"input": batch[0].mean()}

        def collect(batch):
            return {"inputs": batch[0]}

        def weigh_by_position(outputs):
            return {"input": (outputs["inputs"].T * torch.arange(len(outputs["inputs"]))).sum()}

        for name, create in DIFFERING.items():
            # An iterator that exists before the first evaluation cannot be rewound.
            loader = create()
            passes = [list(loader) for _ in range(3 if name == "started" else 1)]
            inputs = torch.cat([inputs for inputs, _ in passes[-1]])
            cases = [(measure, None, inputs.mean())]
            cases.append((collect, weigh_by_position, weigh_by_position({"inputs": inputs})["input"]))
            for function, compute_metrics, expected in cases:
                with self.subTest(name):
                    model, optimizer, run = start()
                    run.evaluate(create(), function, every=1, compute_metrics=compute_metrics)
                    for step in run.steps(rows(), 16, epochs=3):
                        for batch in step:
                            classify(model, *batch).backward()
                        optimizer.step()
                    self.assertAlmostEqual(run.evaluation["input"], float(expected), places=5)

    @pytest.mark.full
    def test_random_batches_depend_neither_on_restarts_nor_on_the_loop(self):
        def erasing(**options):
            loader = own.Prefetching(DataLoader(Augmented(), 3, shuffle=True, **options))
            loader.erasing = 0.5
            return loader

        workers = partial(erasing, num_workers=2, persistent_workers=True)
        for create in erasing, workers, lambda: own.Threaded(Augmented(), 3, shuffle=True, repeats=2):

            def program(create=create):
                torch.manual_seed(0)
                return train(create(), nn.Sequential(nn.Dropout(), two_layers()), epochs=2)

            expected = run_program(program)
            self.assertEqual(run_program(program, crashes=[2, 6, 9])[:2], expected[:2])
            steps = expected[0][1]
            self.assertEqual(train(create(), epochs=2)[1], steps)
            self.assertNotEqual(steps[0][1], steps[len(steps) // 2][1])

    def test_validation_on_the_same_dataset_does_not_change_training(self):
        class ByEpoch(Augmented):
            def set_epoch(self, epoch):
                self.epoch = epoch

            def __getitem__(self, index):
                inputs, label = super().__getitem__(index)
                return inputs + self.epoch, label

        def weights(every):
            data = ByEpoch()
            model, optimizer, run = start()
            run.evaluate(own.Scaling(data, 8), lambda batch: {"input": batch[0].mean()}, every)
            for step in run.steps(own.Scaling(data, 4), epochs=2):
                for batch in step:
                    classify(model, *batch).backward()
                optimizer.step()
            return flat_weights(model).tolist()

        self.assertEqual(weights(every=5), weights(every=100))

    @pytest.mark.full
    def test_loader_that_passes_on_its_batches_is_divided_like_a_plain_one(self):
        expected = run_program(lambda: train(DataLoader(Augmented(), 3, shuffle=True), epochs=2))
        for create in own.Threaded, lambda *args, **options: own.Wrapper(DataLoader(*args, **options)):
            found = run_program(lambda create=create: train(create(Augmented(), 3, shuffle=True), epochs=2), [4])
            self.assertEqual(found, expected)
        self.assertEqual(train(own.Threaded(Streamed(), 3), epochs=2), train(DataLoader(Streamed(), 3), epochs=2))

    def test_measuring_leaves_the_loader_and_the_random_numbers_unchanged(self):
        loader = own.ChangingLater(Augmented(), 3, shuffle=True)
        states = [torch.get_rng_state(), loader.dataset.noise.get_state()]
        self.assertIsNone(Bypass.of(loader))
        self.assertEqual(loader.epoch, 0)
        torch.testing.assert_close([torch.get_rng_state(), loader.dataset.noise.get_state()], states)

    def test_setting_from_the_epoch_applies_to_its_first_batch(self):
        class Scaled(own.Wrapper):
            def __iter__(self):
                return ((inputs * self.factor, labels) for inputs, labels in self.loader)

        def program():
            loader = Scaled(DataLoader(rows(), 4))
            model, optimizer, run = start()
            run.state["inputs"] = []
            for step in run.steps(loader, epochs=2):
                loader.factor = step.epoch + 1
                for inputs, labels in step:
                    classify(model, inputs, labels).backward()
                    step.gather(inputs=inputs[:, 0])
                optimizer.step()
                run.state["inputs"] += step.gathered["inputs"].tolist()
            return run.state["inputs"]

        expected = torch.cat([INPUTS[:, 0], 2 * INPUTS[:, 0]]).tolist()
        self.assertEqual(run_program(program, crashes=[2, 4, 6])[0], expected)

    def test_bypassed_loader_that_starts_to_differ_is_refused_before_the_update(self):
        loader = own.Threaded(rows(), 4)
        model, _, run = start()
        with self.assertRaisesRegex(RuntimeError, "Threaded yields other batches than its DataLoader"):
            for step in run.steps(loader, epochs=2):
                loader.repeats = step.epoch + 1
                for batch in step:
                    classify(model, *batch).backward()
        self.assertEqual(run.step, 4)

    def test_limits_apply_to_the_batches_that_the_loader_yields(self):
        _, steps = train_plainly(own.Scaling(rows(), 4), epochs=2)
        self.assertEqual(train(own.Scaling(rows(), 4), epochs=1.5)[1], steps[:6])
        self.assertEqual(train(own.Scaling(rows(), 4), count=5)[1], steps[:5])
        self.assertEqual(train(own.Scaling(rows(), 4), epochs=2, batches_per_epoch=3)[1], steps[:3] + steps[4:7])

    @pytest.mark.full
    def test_job_that_had_bypassed_the_iteration_keeps_its_position(self):
        def generated():
            return own.Scaling(rows(), 3, shuffle=True, generator=torch.Generator().manual_seed(3))

        for create in lambda: own.Scaling(rows(), 3, shuffle=True), generated, DIFFERING["stream"]:

            def earlier(create=create):
                with bypassing_all():
                    return train(create(), epochs=2)

            _, unscaled = earlier()
            for step in 4, 6, 8:
                (_, steps), _, _ = run_program(earlier, [step], lambda create=create: train(create(), epochs=2))
                scaled = [(epoch, [value / 4 for value in inputs]) for epoch, inputs in unscaled]
                self.assertEqual(steps, unscaled[:step] + scaled[step:])

    def test_job_beyond_the_end_of_a_shorter_epoch_begins_the_next(self):
        def earlier():
            with bypassing_all():
                return train(own.Shortened(rows(), 4), epochs=2)

        (_, steps), _, _ = run_program(earlier, [3], lambda: train(own.Shortened(rows(), 4), epochs=2))
        self.assertEqual(steps, train_plainly(own.Shortened(rows(), 4), epochs=2)[1])

    def test_loader_that_cannot_be_right_is_refused_by_name(self):
        divided = own.Prefetching(DataLoader(rows(), 4, sampler=DistributedSampler(rows(), 2, 0)))
        with self.assertRaisesRegex(TypeError, "DistributedSampler gives each rank its own samples"):
            train(divided, epochs=1)
        with self.assertRaisesRegex(RuntimeError, "Prefetching yields no batch in epoch 2"):
            train(own.Prefetching(iter(list(DataLoader(rows(), 4)))), epochs=2)


class AdviceTest(unittest.TestCase):
    def test_method_as_collator_is_named_by_its_object(self):
        class Neighbors:
            table = None

            def collate(self, nodes):
                self.table = INPUTS.clone() if self.table is None else self.table
                return self.table[nodes], LABELS[nodes]

        _, _, warnings = run_program(lambda: train(DataLoader(range(16), 8, collate_fn=Neighbors().collate), epochs=1))
        self.assertRegex(warnings[0], r'Neighbors.table changed.*muster_local = \["table"\] in Neighbors')

    def test_advice_for_resampled_negatives_survives_restarts(self):
        class Pairs(TensorDataset):
            def resample(self):
                self.tensors = INPUTS, torch.randint(3, (16,))

        class PairsByEpoch(Pairs):
            def set_epoch(self, epoch):
                self.resample()

        def by_hand():
            pairs = Pairs(INPUTS, LABELS)
            model, optimizer, run = start()
            for step in run.steps(DataLoader(pairs, 8), epochs=2):
                for batch in step:
                    classify(model, *batch).backward()
                optimizer.step()
                if step.ends_epoch:
                    pairs.resample()

        def by_epoch():
            return train(DataLoader(PairsByEpoch(INPUTS, LABELS), 8), epochs=3)

        (warning,) = run_program(by_hand)[2]
        self.assertRegex(warning, r"Pairs.tensors changed.* set_epoch\(epoch\) of the dataset")
        self.assertNotIn("run.state", warning)
        self.assertEqual(run_program(by_epoch, crashes=range(6)), (*run_program(by_epoch)[:2], []))


PROGRAM = """
import os, signal, sys
from pathlib import Path
import muster, torch
import own_loaders as own
from torch.utils.data import DataLoader
from test_own_iteration import Augmented, classify, flat_weights, rows, two_layers

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Dropout(), two_layers())
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, shards=2)
run.evaluate(own.Scaling(rows(), 5), lambda batch: {"loss": classify(model, *batch)}, every="epoch")
loader = own.Noisy(own.Threaded(Augmented(), 2, shuffle=True, repeats=2, num_workers=int(sys.argv[1])))
for step in run.steps(loader, epochs=3, accumulate=2):
    for batch in step:
        classify(model, *batch).backward()
        if step.shard == 1 and (marker := Path(f"kill-{run.step}")).exists():
            marker.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()
if run.is_first:
    Path("result").write_text(repr([flat_weights(model).tolist(), run.evaluation]))
"""

# The loader leaves out a batch that its collator has given up on, which only the data can show.
CHECKED_PROGRAM = """
import muster, torch
from torch.utils.data import DataLoader

class Lenient(DataLoader):
    def __iter__(self):
        return (batch for batch in super().__iter__() if batch is not None)

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = Lenient(range(16), 2, collate_fn=lambda rows: None if 13 in rows else torch.ones(len(rows), 1))
for step in muster.Run(model, optimizer).steps(loader, epochs=1):
    for batch in step:
        model(torch.zeros(1, 1) if batch is None else batch).mean().backward()
    optimizer.step()
"""


@unittest.skipUnless(MUSTER, "needs the muster binary")
class RanksTest(LauncherTest):
    def result(self, num_ranks, num_workers, kills=()):
        folder = self.folder(main=PROGRAM)
        for step in kills:
            (folder / f"kill-{step}").touch()
        tests = Path(__file__).resolve().parent
        command = sys.executable, "main.py", str(num_workers)
        launcher = self.launch(folder, "--nproc", str(num_ranks), command=command, PYTHONPATH=f"{tests.parent}:{tests}")
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertEqual(list(folder.glob("kill-*")), [])
        self.assertNotIn("warning", launcher.read())
        return launcher.read("result")

    @pytest.mark.full
    def test_killed_ranks_change_nothing(self):
        self.assertEqual(self.result(2, num_workers=0, kills=[3, 8, 19]), self.result(1, num_workers=0))

    @pytest.mark.full
    def test_killed_ranks_with_worker_processes_change_nothing(self):
        self.assertEqual(self.result(2, num_workers=1, kills=[3, 8, 19]), self.result(1, num_workers=1))

    @pytest.mark.full
    def test_check_compares_all_its_batches_with_the_loaders_own(self):
        folder = self.folder(main=CHECKED_PROGRAM)
        variables = {**os.environ, "MUSTER_STATE": str(folder / "state")}
        variables["PYTHONPATH"] = str(Path(__file__).resolve().parents[1])
        command = [MUSTER, "check", "--steps", "8", "--", sys.executable, "main.py"]
        done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertNotEqual(done.returncode, 0)
        self.assertIn("Lenient yields other batches than its DataLoader", done.stdout + done.stderr)
