"""Tests that a restart keeps the numbers that a loop holds in ordinary variables."""

import argparse
import copy
import io
import math
import random
import signal
import time
import unittest
from dataclasses import dataclass
from unittest import mock

import muster
import numpy as np
import pytest
import torch
from launcher import LauncherTest, final_hashes
from muster._state.variables import SavedVariables
from muster._warnings import Refusal
from restart_simulation import run_program
from torch import nn
from warm_python import warm_python

NUM_STEPS = 8
EVERY_STEP = range(1, NUM_STEPS + 1)
SCORES = [5.0, 3.0, 4.0, 1.0, 6.0, 7.0, 8.0, 2.0]


class Rows:
    def __init__(self):
        self.offset = 0.0

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.tensor([index / 8 + self.offset])


class Tempered(nn.Sequential):
    def __init__(self, width):
        super().__init__(nn.Linear(1, width), nn.Dropout(0.0))
        self.temperature = 1.0

    def forward(self, x):
        return super().forward(x) / self.temperature


class Loop:
    """Four epochs of two steps."""

    def __init__(self, width=2):
        self.model = Tempered(width)
        self.data = Rows()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.run = muster.Run(self.model, self.optimizer)

    def steps(self, epochs=4):
        return self.run.steps(self.data, batch_size=4, epochs=epochs)

    def train(self, step):
        for batch in step:
            self.model(batch).square().mean().backward()
        self.optimizer.step()
        return SCORES[self.run.step]

    def weights(self):
        return self.model[0].weight.flatten()[:2].tolist()


@dataclass(slots=True)
class Patience:
    best: float = math.inf
    waited: int = 0


def make_counter():
    count = 0

    def increment(amount):
        nonlocal count
        count += amount
        return count

    return increment


class RestartTest(unittest.TestCase):
    def assert_survives(self, program, crashes=EVERY_STEP):
        """Require the same result with and without restarts, and return the distinct warnings."""
        actual, _, warnings = run_program(program, crashes)
        self.assertEqual(actual, run_program(program)[0])
        return sorted(set(warnings))

    def test_numbers_of_any_kind_and_place_survive(self):
        def program():
            loop = Loop()
            options = argparse.Namespace(beta=0.0, epochs=4)
            totals = {"tokens": 0, "history": []}
            same_history = totals["history"]
            count = make_counter()
            best = None
            started = 0
            running = 0.0
            average = torch.zeros(())
            mean = np.float32(0)
            for step in loop.steps():
                started += 1
                for batch in step:
                    loss = loop.model(batch).square().mean() * (1 + options.beta)
                    loss.backward()
                    running += loss.detach()
                loop.optimizer.step()
                score = SCORES[loop.run.step]
                if best is None or score < best:
                    best = score
                    best_step = loop.run.step
                options.beta += 0.1
                loop.model.temperature *= 0.9
                loop.model[1].p += 0.01
                totals["tokens"] += count(1)
                totals["history"].append(score)
                totals["last"] = score
                average.lerp_(torch.tensor(score), 0.5)
                mean += np.float32(score)
            numbers = started, running.item(), average.item(), mean, count(0)
            return loop.weights(), best, best_step, options, totals, same_history, numbers

        self.assertEqual(self.assert_survives(program), [])

    def test_changes_that_no_version_counter_shows_survive(self):
        def program():
            class Settings:
                rate = 1.0

            loop = Loop()
            counts = np.zeros(1000)
            same_counts = counts
            average = torch.zeros(2)
            momentum = torch.ones(2)
            decaying = [momentum]
            for step in loop.steps():
                if step.begins_epoch:
                    running = 0.0
                for batch in step:
                    loss = loop.model(batch).square().mean()
                    loss.backward()
                    running += loss.item()
                loop.optimizer.step()
                counts[-1 - loop.run.step] += running
                average.data += loop.run.step
                Settings.rate *= 0.5
                decaying[0].data *= 0.5
            return same_counts.tolist(), average.tolist(), Settings.rate, momentum.tolist()

        self.assertEqual(self.assert_survives(program), [])

    def test_own_generators_continue_and_those_of_the_data_are_left_to_the_run(self):
        def program():
            loop = Loop()
            noise = torch.Generator().manual_seed(1)
            mixing = np.random.default_rng(2)
            legacy = np.random.RandomState(3)
            choices = random.Random(4)
            order = torch.Generator().manual_seed(5)
            loader = torch.utils.data.DataLoader(loop.data, batch_size=4, shuffle=True, generator=order)
            for step in loop.run.steps(loader, epochs=4):
                scale = choices.random() + legacy.rand()
                for batch in step:
                    (loop.model(batch).square().mean() * mixing.beta(1, 1) * scale).backward()
                loop.model[0].weight.grad += torch.randn(2, 1, generator=noise)
                loop.optimizer.step()
            return loop.weights()

        self.assertEqual(self.assert_survives(program), [])

    def test_generator_with_another_seed_keeps_it(self):
        def program(seed):
            loop = Loop()
            generator = random.Random(seed)
            for step in loop.steps():
                loop.train(step)
                last = generator.random()
            return last

        result, _, _ = run_program(lambda: program(0), crashes=[7], restarted=lambda: program(1))
        self.assertEqual(result, random.Random(1).random())

    def test_early_stopping_of_a_trainer_ends_at_the_same_step_with_the_same_best_state(self):
        class Trainer(Loop):
            def fit(self):
                self.patience = Patience()
                for step in self.steps():
                    score = self.train(step)
                    self.patience.waited += 1
                    if score < self.patience.best:
                        self.patience.best = score
                        self.patience.waited = 0
                        self.best_state = copy.deepcopy(self.model.state_dict())
                    if self.patience.waited == 3:
                        break
                self.model.load_state_dict(self.best_state)
                return self.run.step, self.weights()

        self.assertEqual(self.assert_survives(lambda: Trainer().fit(), crashes=range(1, 7)), [])
        self.assertEqual(run_program(lambda: Trainer().fit())[0][0], 7)

    def test_counter_that_the_code_between_phases_changes_survives(self):
        def program():
            loop = Loop()
            count = 0
            for phase in [loop.steps(epochs=2), loop.steps(epochs=2)]:
                for step in phase:
                    count += loop.train(step)
                count *= 10
            return count

        self.assertEqual([each for each in self.assert_survives(program) if "resumed in phase" not in each], [])

    def test_changed_initial_value_applies(self):
        def program(beta):
            loop = Loop()
            count = 0
            for step in loop.steps():
                loop.train(step)
                beta += 1
                count += 1
            return beta, count

        result, _, (warning,) = run_program(lambda: program(0), crashes=[3], restarted=lambda: program(100))
        self.assertEqual(result, (105, 8))
        self.assertIn("the initial value of program().beta changed from 0 to 100", warning)

    def test_work_that_each_process_must_repeat_is_repeated(self):
        def program():
            loop = Loop()
            muster_local = ["num_own_steps"]  # noqa: F841
            num_own_steps = 0
            last_epoch = -1
            log = None
            is_open = False
            table = None
            length = 0
            has_cooled = False
            started_at = time.time()
            scores = [0.0] * 1000
            count = 0
            for step in loop.steps():
                if step.epoch != last_epoch:
                    last_epoch = step.epoch
                    loop.data.offset = 1.0 + step.epoch
                scores.append(loop.train(step))
                count += 1
                num_own_steps += 1
                if loop.run.step >= 1 and not is_open:
                    log = io.StringIO()
                    is_open = True
                if loop.run.step >= 2 and length < 100_000:
                    length = 100_000
                    table = torch.ones(length)
                if loop.run.step >= 3 and not has_cooled:
                    loop.model.temperature *= 0.5
                    has_cooled = True
                if loop.run.step >= 2:
                    log.write(f"{table[length - 1]} {time.time() - started_at}")
                started_at = time.time()
            return (loop.data.offset, loop.model.temperature, count), num_own_steps

        (result, num_own_steps), _, warnings = run_program(program, crashes=[7])
        self.assertEqual((result, num_own_steps), ((4.0, 0.5, 8), 1))
        (warning,) = [each.replace("program().", "") for each in warnings if "started over" in each]
        names = warning.partition(", so ")[2].partition(" started over")[0].split(", ")
        self.assertCountEqual(names, ["last_epoch", "log", "is_open", "table", "length", "scores"])

    def test_large_best_state_stops_the_first_restart(self):
        def replaced():
            loop = Loop(width=20_000)
            best = math.inf
            for step in loop.steps():
                if (score := loop.train(step)) < best:
                    best = score
                    best_state = copy.deepcopy(loop.model.state_dict())
            return best_state

        def in_place(width=20_000):
            loop = Loop(width)
            best = math.inf
            best_state = copy.deepcopy(loop.model)
            for step in loop.steps():
                if (score := loop.train(step)) < best:
                    best = score
                    best_state.load_state_dict(loop.model.state_dict())
            return best_state

        def with_run_state():
            loop = Loop(width=20_000)
            loop.run.state["best"] = math.inf
            for step in loop.steps():
                if (score := loop.train(step)) < loop.run.state["best"]:
                    loop.run.state["best"] = score
                    best_state = copy.deepcopy(loop.model.state_dict())
            return best_state

        for program in (replaced, in_place, with_run_state):
            with self.subTest(program.__name__):
                (warning,) = run_program(program)[2]
                self.assertRegex(warning, r"best_state .* with \S+best\S*, .* restarts or joins will stop")
                with self.assertRaisesRegex(Refusal, r"best_state .* run\.state.*lost-variable"):
                    run_program(program, crashes=[5])
        self.assertEqual(self.assert_survives(lambda: in_place(width=2)[0].weight.tolist()), [])

    def test_copy_that_only_the_loop_uses_does_not_stop_a_restart(self):
        def program():
            loop = Loop(width=20_000)
            best = math.inf
            for step in loop.steps():
                if (score := loop.train(step)) < best:
                    best = score
                    weights = copy.deepcopy(loop.model.state_dict())
                    torch.save(weights, io.BytesIO())
            return best

        self.assertEqual(self.assert_survives(program), [])

    def test_values_give_way_to_run_state(self):
        def program():
            loop = Loop()
            count = 0
            text = ""
            for step in loop.steps():
                loop.train(step)
                count += 1
                text = str(count) * 60_000
                loop.run.state["text"] = text * 4
            return count

        self.assertEqual(run_program(program, crashes=[4])[0], NUM_STEPS)

    def test_state_without_variables_names_those_that_started_over(self):
        def program():
            loop = Loop()
            count = 0
            for step in loop.steps():
                loop.train(step)
                count += 1
            return count

        with mock.patch.object(SavedVariables, "collect", return_value=[]):
            count, _, (warning,) = run_program(program, crashes=[3])
        self.assertEqual(count, 5)
        self.assertIn("the state of step 3 has no variables, so program().count started over", warning)


# FAULT happens once, to the first rank, in the step after the best one.
_SCRIPT = """
import os, time, muster, torch
def note(*values):
    with open("results", "a") as file:
        print(*values, file=file)
def fail(fault):
    open("fault", "w").close()
    while fault == "wait" and not os.path.exists("continue"):
        time.sleep(0.01)
    if fault == "rank":
        os.kill(int(muster._plan.launch_plan().socket.split("-")[2]), 9)
    if fault in ("rank", "program"):
        os.kill(os.getpid(), 9)
model = torch.nn.Linear(1, 1)
model.scale = 1.0
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = muster.Run(model, optimizer, shards=2)
muster_local = os.environ.get("LOCAL", "").split()
count = first_count = 0
best = first_best = float("inf")
best_state = None
for step in run.steps(torch.utils.data.TensorDataset(torch.arange(4.0)[:, None]), batch_size=4, epochs=30):
    count += 1
    for (inputs,) in step:
        if run.step == 3 and run.is_first and not os.path.exists("fault"):
            fail(os.environ.get("FAULT"))
        (model(inputs).square().mean() * model.scale).backward()
    optimizer.step()
    model.scale *= 0.9
    score = [5.0, 3.0, 1.0, 4.0, 2.0, 6.0][min(run.step, 5)]
    if score < best:
        best = score
        best_state = [model.weight.detach().clone(), model.bias.detach().clone(), bytes(int(os.environ["PADDING"]))]
    if run.is_first:
        first_count += 1
        if score < first_best:
            first_best = score
            note("best in step", run.step)
if run.is_first:
    note(count, first_count, best, best_state and best_state[0].item(), model.weight.item())
"""


class JobTest(LauncherTest):
    def start(self, folder, *options, padding=0, **variables):
        command = [warm_python(), "main.py"]
        return self.launch(folder, *options, command=command, PADDING=str(padding), **variables)

    def train(self, folder, *options, code=0, **variables):
        launcher = self.start(folder, *options, **variables)
        self.assertEqual(launcher.wait(), code, launcher.read())
        return launcher

    def test_failures_and_interruptions_change_no_result_and_variables_no_hash(self):
        # This job saves none of the script's variables.
        reference = self.train(self.folder(main=_SCRIPT), LOCAL="count first_count best first_best best_state")
        for fault in ("program", "rank", "wait"):
            with self.subTest(fault):
                folder = self.folder(main=_SCRIPT)
                if fault == "wait":
                    launcher = self.start(folder, "--nproc=2", FAULT=fault)
                    launcher.wait_until((folder / "fault").exists)
                    launcher.process.send_signal(signal.SIGINT)
                    launcher.wait_until(lambda launcher=launcher: "stopping" in launcher.read())
                    (folder / "continue").touch()
                    self.assertEqual(launcher.wait(), 130, launcher.read())
                launcher = self.train(folder, "--nproc=2", FAULT=fault)
                self.assertEqual(launcher.read("results"), reference.read("results"), launcher.read())
                self.assertEqual(final_hashes(folder), final_hashes(reference.folder))
                self.assertNotIn("started over", launcher.read())
        self.assertIsNotNone(final_hashes(reference.folder))

    @pytest.mark.full
    def test_large_best_state_stops_the_job_until_it_is_allowed(self):
        folder = self.folder(main=_SCRIPT)
        launcher = self.train(folder, code=1, padding=100_000, FAULT="program")
        self.assertRegex(launcher.read(), r"best_state .* with .*best, .* run\.state.* --allow lost-variable")
        self.assertEqual(launcher.read("results"), "best in step 0\nbest in step 1\nbest in step 2\n")
        launcher = self.train(folder, "--allow=lost-variable", padding=100_000, FAULT="program")
        self.assertIn("best in step 2\n30 30 1.0 None ", launcher.read("results"))
