"""Tests of ``muster.Run`` programs that are signaled, hang or crash.

SIGNAL_ROUNDS sets how many times the job is signaled, and SIGNAL_SEED seeds the choice of signals and their timing.
HANG_PHASE sets where the program hangs: shard, update or evaluation.
"""

import json
import os
import random
import re
import signal
import subprocess
import sys

import pytest
import torch
from launcher import MUSTER, LauncherTest
from warm_python import warm_python

NUM_STEPS = 24
PHASES = ("start", "shard", "evaluation", "update", "end")

PROGRAM = f"""
import ctypes, hashlib, multiprocessing, os, subprocess, time
import torch
import muster

def enter(phase):
    if phase in ("update", "end") and run.is_first or phase in ("shard", "evaluation"):
        with open(phase, "a") as file:
            print(run.step, file=file)
    if phase == os.environ.get("HANG") and run.step >= 4 and run.is_first:
        while not os.path.exists("go"):
            time.sleep(0.01)  # hangs
    if phase == os.environ.get("CRASH") and run.step == 4:
        ctypes.string_at(0)  # crashes
    time.sleep(0.3 if phase == "end" else 0.003)

def measure(batch):
    enter("evaluation")
    return {{"mean": model(batch[0]).mean()}}

for _ in range(int(os.environ.get("CHILDREN", 0))):
    forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    forked.start()
    forked.terminate()
    executed = subprocess.Popen(["sleep", "600"])
    executed.terminate()
    forked.join(30)
    assert (forked.exitcode, executed.wait(30)) == (-15, -15)

torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn({NUM_STEPS} * 8, 4), torch.randn({NUM_STEPS} * 8, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
run = muster.Run(model, optimizer, shards=4)
run.evaluate(data, measure, every=2, batch_size=96)
for step in run.steps(data, 8, 1, workers=int(os.environ.get("WORKERS", 0))):
    for x, y in step:
        enter("shard")
        (model(x) - y).square().mean().backward()
    optimizer.step()
    enter("update")
enter("end")
print("bits", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())
"""

# The checkpoint interval is longer than the run, so periodic checkpoints cannot hide a lost step.
OPTIONS = ("--shards", "4")


def source_line(comment):
    return next(number for number, line in enumerate(PROGRAM.split("\n"), 1) if line.endswith(comment))


class SignalTest(LauncherTest):
    def wait_for_moment(self, launcher, phase, rng):
        if phase == "start":
            # The coordinator, and five processes per rank: the worker, the rank, the program's supervisor, a preloaded
            # interpreter and the program.
            count = rng.randint(2, 12)
            launcher.wait_until(lambda: len(launcher.processes()) >= count or launcher.read("end"))
            return
        length = len(launcher.read(phase)) + (1 if phase == "end" else rng.randint(1, 12))
        launcher.wait_until(lambda: len(launcher.read(phase)) >= length or launcher.read("end"))

    @pytest.mark.full
    def test_signals_to_all_processes_lose_no_step(self):
        rng = random.Random(int(os.environ.get("SIGNAL_SEED", 0)))
        num_rounds = int(os.environ.get("SIGNAL_ROUNDS", 3))
        phases = [PHASES[index % len(PHASES)] for index in range(num_rounds - 2)]
        rng.shuffle(phases)
        folder = self.folder(main=PROGRAM)
        hashes = set()
        for index, phase in enumerate(["update", *phases, "end"]):
            numbers = [[signal.SIGTERM, signal.SIGUSR1][index % 2]]
            numbers += rng.sample([signal.SIGHUP, signal.SIGUSR2, signal.SIGTERM], rng.randint(0, 2))
            if numbers == [signal.SIGTERM]:
                # After any other signal, SIGINT would force an immediate exit.
                numbers += [signal.SIGINT] * rng.randint(0, 1)
            launcher = self.launch(folder, "--nproc", "2", *OPTIONS, WORKERS="1")
            self.wait_for_moment(launcher, phase, rng)
            pids = launcher.processes()
            for number in numbers:
                launcher.signal(number, rng.sample(pids, len(pids)))
            code = launcher.wait()
            updates = launcher.read("update").split()
            label = f"round {index}: {[number.name for number in numbers]} in phase {phase}, at step {len(updates)}"
            if "SIGNAL_ROUNDS" in os.environ:
                print(label, flush=True)
            label += "\n" + launcher.read()
            self.assertEqual(updates, [str(step) for step in range(len(updates))], label)
            self.assertEqual(code, 0 if launcher.read("end") else 130, label)
            self.assertEqual(self.last_checkpoint(launcher), len(updates), label)
            if phase != "start":
                self.assertNotRegex(launcher.read(), "restarting|lost rank", label)
            if code == 0:
                self.assertEqual(len(updates), NUM_STEPS, label)
                hashes.update(re.findall(r"bits (\w+)", launcher.read()))
                folder = self.folder(main=PROGRAM)
        plain = subprocess.check_output([warm_python(), "main.py"], cwd=folder, env=launcher.environment, text=True)
        self.assertEqual(hashes, {plain.split()[1]})

    def events(self, launcher, kind):
        lines = launcher.read("state/train/job/coordinator/events/job.jsonl").splitlines()
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def last_checkpoint(self, launcher):
        return max((event["step"] for event in self.events(launcher, "checkpoint")), default=0)

    @pytest.mark.full
    def test_wrapped_program_survives_sigterm_and_can_terminate_its_children(self):
        command = ("sh", "-c", '"$0" main.py; true', sys.executable)
        launcher = self.launch(self.folder(main=PROGRAM), *OPTIONS, command=command, CHILDREN="20", HANG="update")
        launcher.wait_until(lambda: "4" in launcher.read("update"))
        launcher.signal(signal.SIGTERM, launcher.processes())
        launcher.wait_until(lambda: "stopping" in launcher.read())
        (launcher.folder / "go").touch()
        self.assertEqual(launcher.wait(), 130, launcher.read())
        self.assertEqual(self.last_checkpoint(launcher), len(launcher.read("update").split()), launcher.read())
        self.assertNotIn("restarting", launcher.read())

    def test_hang_is_reported_with_its_stack_and_job_completes_afterwards(self):
        phase = os.environ.get("HANG_PHASE", "shard")
        activity = {"shard": "computing shard 0", "update": "updating the parameters", "evaluation": "evaluating"}[
            phase
        ]
        # py-spy, if it is installed, formats frames differently.
        frame = rf"main\.py\D+{source_line('# hangs')}\b"
        launcher = self.launch(self.folder(main=PROGRAM), *OPTIONS, HANG=phase)
        launcher.wait_until(lambda: "details: muster stacks job" in launcher.read())
        logs = [MUSTER, "logs", "job", "--rank=0"]
        launcher.wait_until(
            lambda: re.search(f"stack: .*{frame}", subprocess.check_output(logs, env=launcher.environment, text=True))
        )
        reason = f"step 5 is stalled: rank 0 on worker-0 has been {activity} for "
        self.assertIn(reason, launcher.read())
        self.assertIn(reason, self.events(launcher, "stalled")[0]["reason"])
        stacks = subprocess.run(
            [MUSTER, "stacks", "job"], env=launcher.environment, capture_output=True, text=True
        ).stdout
        self.assertRegex(stacks, frame)
        (launcher.folder / "go").touch()
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertNotIn("restarting", launcher.read())

    def test_segmentation_fault_fails_the_job_with_its_line_and_samples(self):
        launcher = self.launch(self.folder(main=PROGRAM), *OPTIONS, CRASH="shard")
        self.assertEqual(launcher.wait(), 139, launcher.read())
        reason = self.events(launcher, "finished")[0]["reason"]
        self.assertIn(f"Segmentation fault (main.py, line {source_line('# crashes')})", reason)
        order = torch.randperm(NUM_STEPS * 8, generator=torch.Generator().manual_seed(0)).tolist()
        self.assertIn(f"shard 0 of step 5 (samples {order[32]}, {order[33]})", reason)
        self.assertEqual(len(self.events(launcher, "generation")), 1)
        self.assertEqual(self.last_checkpoint(launcher), 4)
