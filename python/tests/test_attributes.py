"""Tests the adapters' tracking of attributes with a minimal trainer, whose process restarts after every step."""

import copy
import enum
import io
import random
import time
import unittest
from collections import defaultdict, deque
from pathlib import Path

import muster
import numpy as np
import torch
from muster._adapter.attributes import AttributeTracker
from muster._adapter.owners import Roots
from muster._serialize import dumps
from muster._state.appendix import Appendix
from restart_simulation import run_program
from torch import nn
from torch.utils.data import DataLoader

NUM_STEPS = 6


class Stage(enum.Enum):
    EASY = 1
    HARD = 2


class Scale:
    def __init__(self, factor):
        self.factor = factor

    def __call__(self, value):
        return value * self.factor


class Rows:
    def __init__(self):
        self.transforms = [Scale(1.0), Scale(1.0), Scale(1.0)]
        self.strong = Scale(3.0)
        self.easy = [1.0] * 12
        self.hard = [2.0] * 12
        self.rows = self.easy
        self.offsets = np.zeros(5000)
        self.labels = [0] * 5000

    def __len__(self):
        return 12

    def __getitem__(self, index):
        value = index + self.rows[index] + self.offsets[1] + self.labels[1]
        for transform in self.transforms:
            value = transform(value)
        return torch.tensor([float(value)])


class Trainer:
    """Its own callback. `hook` runs after each step, and `result` after the last."""

    def __init__(self):
        self.model = nn.Sequential(nn.Linear(1, 4), nn.Dropout(0.0))
        self.data = Rows()

    def hook(self, step, number):
        pass

    def result(self):
        return None

    @classmethod
    def train(cls, *arguments, epochs=2):
        self = cls(*arguments)
        optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        roots = Roots(self.model, {"Callback": self}, [self.data], parts=[optimizer])
        tracker = AttributeTracker(
            roots, lambda *warning: run._warnings.warn(*warning, kind="unknowable"), reserve_bytes=0
        )
        run = muster.Run(self.model, optimizer, Progress(tracker), shards=2)
        for step in run.steps(DataLoader(self.data, 4), epochs=epochs):
            tracker.begin_step()
            for batch in tracker.micro_batches(step):
                self.model(batch).mean().backward()
            optimizer.step()
            self.hook(step, run.step)
        return self.model[0].weight.tolist(), self.result()


class Progress:
    def __init__(self, tracker):
        self.tracker = tracker
        self.appendix = tracker.appendix

    def state_dict(self):
        return {}

    def load_state_dict(self, _):
        self.tracker.load(self.appendix.records)


class AttributesTest(unittest.TestCase):
    def assert_survives(self, trainer):
        """Require the same result with and without restarts, and return the distinct warnings."""
        actual, _, warnings = run_program(trainer.train, crashes=range(NUM_STEPS))
        self.assertEqual(actual, run_program(trainer.train)[0])
        return sorted(set(warnings))

    def test_values_of_any_name_and_type_survive(self):
        class Varied(Trainer):
            count = 0

            def __init__(self):
                super().__init__()
                self.duration = 1.0
                self.stage = Stage.EASY
                self.temporary = 1
                self.history = []
                self.recent = deque(maxlen=2)
                self.totals = defaultdict(lambda: 1)
                self.same_history = self.history
                self.average = copy.deepcopy(self.model)
                self.generators = [random.Random(1), np.random.default_rng(1), torch.Generator()]

            def hook(self, step, number):
                self.t0 = time.time()
                self.count += 1
                self.duration *= 0.5
                self.model[1].p += 0.1
                self.recent.append(number)
                self.totals[number % 2] += 1
                self.average[0].weight.data.lerp_(self.model[0].weight.data, 0.5)
                first, second, third = self.generators
                self.history.append((first.random(), second.random(), torch.rand((), generator=third)))
                if number == 1:
                    self.stage = Stage.HARD
                    self.path = Path("best")
                    self.best = copy.deepcopy(self.model)
                    del self.temporary

            def result(self):
                values = self.same_history, self.recent, dict(self.totals), self.average[0].weight, self.best[0].weight
                return dumps(values), self.count, self.duration, self.stage, self.path, hasattr(self, "temporary")

        self.assertEqual(self.assert_survives(Varied), [])

    def test_changes_inside_a_dataset_survive(self):
        class Curriculum(Trainer):
            def hook(self, step, number):
                data = self.data
                data.transforms[0].factor += 0.5
                data.rows = data.easy if number % 2 else data.hard
                if number == 1:
                    data.transforms[1:] = data.strong, Scale(0.5)
                if number == 3:
                    data.transforms[2].factor += 1
                if step.ends_epoch:
                    data.offsets[1] += 1
                    data.labels[1] += 1

        self.assertEqual(self.assert_survives(Curriculum), [])

    def test_timers_keep_working_without_a_warning(self):
        class Timed(Trainer):
            def hook(self, step, number):
                if step.begins_epoch:
                    self.began = time.perf_counter()
                    self.seconds = []
                self.seconds.append(time.perf_counter() - self.began)

            def result(self):
                return [0 <= seconds < 60 for seconds in self.seconds]

        self.assertEqual(self.assert_survives(Timed), [])

    def test_attribute_that_reading_changes_is_reported_unless_it_is_local(self):
        class Cached(Rows):
            muster_local = ("cache",)

            def __getitem__(self, index):
                self.num_reads += 1
                return self.cache.setdefault(index, super().__getitem__(index))

        class Reading(Trainer):
            def __init__(self):
                super().__init__()
                self.data = Cached()
                self.data.num_reads = 0
                self.data.cache = {}

        (warning,) = self.assert_survives(Reading)
        self.assertRegex(warning, r'Cached.num_reads .* which batches.*muster_local = \["num_reads"\] in Cached')

    def test_values_that_cannot_be_saved_are_reported_and_created_again(self):
        class Lazy(Trainer):
            is_open = False

            def hook(self, step, number):
                if not self.is_open:
                    self.file = io.StringIO()
                    self.large = torch.zeros(1 << 20)
                    self.is_open = True
                self.file.write(str(self.large[0]))

        (warning,) = self.assert_survives(Lazy)
        self.assertIn("Callback.file has changed to a value that cannot be saved", warning)
        self.assertIn("Callback.is_open was set together with", warning)
        self.assertRegex(warning, "Callback.large .* larger reserve_bytes")

    def test_timer_does_not_excuse_another_float(self):
        class Scaled(nn.Linear):
            def forward(self, inputs):
                self.called_at = time.time()
                self.scale = 0.5 * self.scale + float(inputs.mean())
                return super().forward(inputs)

        class Timed(Trainer):
            def __init__(self):
                super().__init__()
                self.model[0] = Scaled(1, 4)
                self.model[0].scale = 1.0
                self.model.started = time.time()

        (warning,) = run_program(Timed.train)[2]
        self.assertRegex(warning, r"^warning: Sequential.0.scale changes while")

    def test_old_item_of_a_growing_list_is_saved_after_a_change(self):
        class History(Trainer):
            def __init__(self):
                super().__init__()
                self.history = []

            def hook(self, step, number):
                self.history += [{"count": 0} for _ in range(70)]
                self.history[30]["count"] += 1

            def result(self):
                return self.history[30]["count"]

        (_, count), _, warnings = run_program(History.train, crashes=[5])
        self.assertEqual((count, warnings), (NUM_STEPS, []))

    def test_appendix_from_two_ranks_keeps_the_records_before_they_differ(self):
        first, second = (Appendix(lambda _, own=own: [b"same", own], 0) for own in (b"first", b"the second"))
        for cut in range(len(first.encode(100))):
            first.decode(memoryview(first.encode(100)[:cut] + second.encode(100)[cut:]))
            self.assertIn(first.records, ([b"same"], [b"same", b"first"], [b"same", b"the second"]))

    def test_plain_loop_keeps_all_changed_numbers_and_is_silent_about_clock_readings(self):
        def train():
            model = nn.Linear(1, 1)
            run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=1)
            t0 = time.time()
            t1 = 0.0
            busy = 0.0
            duration = 1.0
            for step in run.steps(Rows(), batch_size=4, epochs=1):
                list(step)
                busy += time.time() - t0
                t0 = time.time()
                t1 = time.perf_counter()
                duration = duration / 2
            return duration, t1 > 0, 0 < busy < 60

        result, _, warnings = run_program(train, crashes=[1])
        self.assertEqual((result, warnings), ((1 / 8, True, True), []))
