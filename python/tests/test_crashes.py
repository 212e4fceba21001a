"""Tests of the response to each kind of crash that ``docs/reference/failures.md`` lists for a program."""

import json
import signal
import subprocess
import sys

import pytest
from launcher import LauncherTest
from warm_python import warm_python

NUM_STEPS = 8

PROGRAM = f"""
import os, signal
import muster, torch

def is_due(name):
    # In step 5, the fault occurs as often as its variable says, and then no more.
    if run.step != 4:
        return False
    for number in range(int(os.environ.get(name, 0))):
        if not os.path.exists(f"{{name}}-{{number}}"):
            os.mkdir(f"{{name}}-{{number}}")
            return True
    return False

def crash(name):
    signal.raise_signal(signal.Signals[name])

torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn({NUM_STEPS} * 4, 4))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
run = muster.Run(model, optimizer, shards=2)
for step in run.steps(data, batch_size=4, epochs=1):
    for (x,) in step:
        for name in ("SIGSEGV", "SIGFPE", "SIGABRT", "SIGBUS", "SIGILL"):
            if not run.is_first and is_due(name):
                crash(name)
        if run.is_first and is_due("STOP"):
            crash("SIGSTOP")
        model(x).square().mean().backward()
    optimizer.step()
    if not run.is_first and is_due("RAISE"):
        raise KeyError("a logging mistake")
    for name in ("SIGSEGV", "SIGKILL"):
        if is_due(f"UPDATE_{{name}}_{{run.is_first}}"):
            crash(name)
if run.is_first:
    print(model.weight.tolist(), file=open("weights", "w"))
"""

FIND_RANK = """
def rank_process():
    return int(muster._plan.launch_plan().socket.split("-")[2])

"""


class CrashTest(LauncherTest):
    def start(self, folder, *options, python=None, **faults):
        options = "--nproc=2:2", "--shards=2", *options
        return self.launch(folder, *options, command=(python or warm_python(), "main.py"), **faults)

    def run_with_fault(self, name, count, code=0):
        launcher = self.start(self.folder(main=PROGRAM), **{name: str(count)})
        self.assertEqual(launcher.wait(), code, launcher.read())
        self.assertEqual(len(list(launcher.folder.glob(f"{name}-*"))), count, launcher.read())
        return launcher

    def events(self, launcher, kind):
        # The last line may be incomplete.
        lines = launcher.read("state/train/job/coordinator/events/job.jsonl").split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def steps(self, launcher, kind):
        return [event["step"] for event in self.events(launcher, kind)]

    @pytest.mark.full
    def test_process_that_remembers_its_rank_starts_again_before_it_becomes_the_first(self):
        program = PROGRAM.replace("for step in", "is_main = run.is_first\nfor step in")
        program = program.replace("if run.is_first:\n    print", "if is_main:\n    print")
        # The first rank's own process dies, so the other one takes its place.
        program = program.replace('crash("SIGSTOP")', "os.kill(rank_process(), 9)")
        program = program.replace("def crash", FIND_RANK + "def crash")
        launcher = self.launch(self.folder(main=program), "--nproc=2", command=(sys.executable, "main.py"), STOP="1")
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assert_has_undisturbed_weights(launcher)

    def assert_has_undisturbed_weights(self, launcher):
        folder = self.folder(main=PROGRAM)
        environment = {name: launcher.environment[name] for name in ("PYTHONPATH", "PATH")}
        subprocess.run([warm_python(), "main.py"], cwd=folder, env=environment, check=True)
        self.assertEqual(launcher.read("weights"), (folder / "weights").read_text())

    def assert_lost_no_step(self, launcher, lost_ranks):
        self.assertEqual(self.steps(launcher, "step"), list(range(1, NUM_STEPS + 1)), launcher.read())
        self.assertEqual([event["rank"] for event in self.events(launcher, "lost")], lost_ranks, launcher.read())
        self.assert_has_undisturbed_weights(launcher)

    @pytest.mark.full
    def test_one_crash_prints_the_stack_and_loses_no_step(self):
        launcher = self.run_with_fault("SIGSEGV", count=1)
        self.assertRegex(launcher.read(), r'main\.py", line \d+ in crash')
        self.assert_lost_no_step(launcher, lost_ranks=[])

    def test_second_arithmetic_error_fails_the_job_after_a_checkpoint(self):
        launcher = self.run_with_fault("SIGFPE", count=2, code=128 + signal.SIGFPE)
        self.assertEqual(self.steps(launcher, "checkpoint"), [4])

    @pytest.mark.full
    def test_second_abort_costs_only_its_rank(self):
        self.assert_lost_no_step(self.run_with_fault("SIGABRT", count=2), lost_ranks=[1])

    @pytest.mark.full
    def test_second_bus_error_or_illegal_instruction_costs_only_its_rank(self):
        for name in ("SIGBUS", "SIGILL"):
            with self.subTest(name):
                self.assert_lost_no_step(self.run_with_fault(name, count=2), lost_ranks=[1])

    @pytest.mark.full
    def test_exception_in_the_update_of_the_second_rank_costs_only_that_rank(self):
        self.assert_lost_no_step(self.run_with_fault("RAISE", count=1), lost_ranks=[1])

    def interrupt_update_on_all_ranks(self, name):
        faults = {f"UPDATE_{name}_{is_first}": "1" for is_first in (True, False)}
        launcher = self.start(self.folder(main=PROGRAM), **faults)
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertEqual(len(list(launcher.folder.glob("UPDATE_*"))), 2, launcher.read())
        self.assert_has_undisturbed_weights(launcher)
        return launcher

    def test_crash_in_the_update_on_all_ranks_loses_no_step(self):
        launcher = self.interrupt_update_on_all_ranks("SIGSEGV")
        self.assertEqual(self.steps(launcher, "step"), list(range(1, NUM_STEPS + 1)), launcher.read())

    @pytest.mark.full
    def test_kill_in_the_update_on_all_ranks_falls_back_with_the_same_result(self):
        self.assertIn("falling back to step 0", self.interrupt_update_on_all_ranks("SIGKILL").read())

    @pytest.mark.full
    def test_run_whose_processes_are_all_killed_resumes_from_its_last_checkpoint(self):
        folder = self.folder(main=PROGRAM)
        killed = self.start(folder, "--checkpoint-every=3", python=sys.executable, STOP="1")
        killed.wait_until(lambda: (folder / "STOP-0").exists() and self.steps(killed, "checkpoint") == [3])
        killed.signal(signal.SIGKILL, killed.processes())
        killed.wait()
        resumed = self.start(folder, python=sys.executable, STOP="1")
        self.assertEqual(resumed.wait(), 0, resumed.read())
        self.assertIn("resuming from step 3", resumed.read())
        self.assert_has_undisturbed_weights(resumed)
