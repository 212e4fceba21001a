"""Tests that the watchdog names each kind of hang in time, and leaves healthy scripts alone."""

import json
import os
import socket
import subprocess
import sys

import pytest
from launcher import MUSTER, LauncherTest
from test_watchdog import SCRIPT, location

LIMIT_S = 10
OPTIONS = ("--detect-ms", "20000", "--hang-timeout", f"{LIMIT_S}s")

SLOW_SCRIPT = """
import ctypes, os, signal, sys, threading, time
import torch, torch.distributed as dist

dist.init_process_group("gloo")
rank, pair, value = dist.get_rank(), dist.new_group([0, 1]), torch.zeros(1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
SECONDS = 20

def evaluate():
    for _ in range(SECONDS * 10):
        model.module(value)
        time.sleep(0.1)

def save_checkpoint():
    time.sleep(SECONDS)

def compile_with_gil():
    assert ctypes.PyDLL(None).sleep(SECONDS) == 0, "a signal interrupted the call"

def compile_in_backward():
    loss = model(value).sum()
    loss.register_hook(lambda _: time.sleep(SECONDS))
    loss.backward()

def evaluate_in_a_subgroup():
    for _ in range(SECONDS if rank < 2 else 0):
        time.sleep(1)
        dist.all_reduce(value, group=pair)

def run_a_pipeline():
    for _ in range(SECONDS):
        if rank == 0:
            time.sleep(1)
            dist.send(value, 1)
        elif rank == 1:
            dist.recv(value, 0)

for work in evaluate, save_checkpoint, compile_with_gil, compile_in_backward, evaluate_in_a_subgroup, run_a_pipeline:
    model(value).sum().backward()
    work()
    dist.barrier()
    print("finished", work.__name__)
assert threading.active_count() == 1 and not signal.pthread_sigmask(signal.SIG_BLOCK, [])
dist.destroy_process_group()
"""


def muster(launcher, *arguments):
    return subprocess.check_output([MUSTER, *arguments], env=launcher.environment, text=True)


def events(launcher, kind):
    lines = launcher.read().split("\n")[:-1]
    parsed = [json.loads(line) for line in lines if line.startswith("{")]
    return [event for event in parsed if event["event"] == kind]


@pytest.mark.full
class HangTest(LauncherTest):
    def test_each_kind_of_hang_is_named_within_30_s_of_the_limit(self):
        reasons = {
            "loader": f"^rank 1 is loading data at {location('loader')}; ranks 0, 2 are waiting",
            "skip": f"each other: rank 1 is waiting in barrier at {location('skip')}; ranks 0, 2",
            "mismatch": rf"each other: rank 1 is waiting in broadcast\S* at {location('mismatch')}; ranks 0, 2",
            "stop": r"^rank 1 is stopped by a signal \(process \d+\)",
            "deadlock": f"^rank 1 is blocked at {location('deadlock')}; ranks 0, 2 are waiting in all_reduce",
            "gil": f"^rank 1 is holding the GIL at {location('gil')}; ranks 0, 2",
            "subgroup": f"each other: rank 1 is waiting in all_reduce[^;]* at {location('subgroup')}; ranks 0, 2",
            # PyTorch 2.16 also records the peer.
            "recv": f"each other: rank 1 is waiting in recv( 1<-0)? at {location('recv')}; ranks 0, 2",
            "start": "^rank 1 is yet to call init_process_group; ranks 0, 2 are waiting in init_process_group",
        }
        options = (*OPTIONS, "--nproc", "3", "--json", "--max-restarts", str(len(reasons)))
        launcher = self.launch(self.folder(main=SCRIPT), *options, command=(sys.executable, "main.py", *reasons))
        self.assertEqual(launcher.process.wait(600), 0, launcher.read())
        warnings = events(launcher, "stalled")
        restarts = events(launcher, "generation")[1:]
        for (fault, reason), warning, restart in zip(reasons.items(), warnings, restarts, strict=True):
            with self.subTest(fault):
                delay_s = warning["time"] - float(launcher.read(f"{fault}.time")) - LIMIT_S
                print(f"{fault}, {delay_s:.1f} s after the limit: {warning['reason']}")
                self.assertRegex(warning["reason"], reason)
                self.assertRegex(restart["reason"], r"rank 1 on \S+: its program hung")
                self.assertLess(delay_s, 30)

    def test_slow_work_causes_no_restart(self):
        launcher = self.launch(self.folder(main=SLOW_SCRIPT), *OPTIONS, "--nproc", "3", "--max-restarts", "0")
        self.assertEqual(launcher.process.wait(600), 0, launcher.read())
        self.assertEqual(launcher.read().count("finished run_a_pipeline"), 3)
        self.assertNotRegex(launcher.read(), "no progress|no effect")

    def test_default_only_warns_also_without_preloading(self):
        folder = self.folder(main=SCRIPT, sitecustomize="print('own sitecustomize')")
        os.mkfifo(folder / "pipe")
        command = ("sh", "-c", f"{sys.executable} main.py pause && echo finished")
        launcher = self.launch(folder, "--nproc", "3", "--detect-ms", "20000", command=command, PYTHONPATH=str(folder))
        launcher.wait_until(lambda: launcher.read("pause.time"))
        reason = f"rank 1 is blocked at {location('pause')}; ranks 0, 2 are waiting"
        launcher.wait_until(lambda: reason in launcher.read())
        self.assertIn(reason, muster(launcher, "show", "job"))
        self.assertRegex(muster(launcher, "stacks", "job"), r"(?s)^\[rank 1\].*main\.py.*ranks 0, 2 have the same")
        (folder / "pipe").write_text("")
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertEqual(launcher.read().count("own sitecustomize"), 3)

    def test_hang_on_another_node_fails_a_job_without_restarts(self):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = str(listener.getsockname()[1])
        options = (*OPTIONS, "--nnodes", "2", "--master-port", port, "--max-restarts", "0", "--tee", "3")
        command = (sys.executable, "main.py", "deadlock")
        launchers = [
            self.launch(self.folder(main=SCRIPT), *options, "--log-dir", "logs", "--node-rank", node, command=command)
            for node in "01"
        ]
        for launcher in launchers:
            self.assertEqual(launcher.wait(), 124, launcher.read())
            self.assertIn(f"rank 1 is blocked at {location('deadlock')}", launcher.read())
