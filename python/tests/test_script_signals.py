"""Tests of the signals and grace periods that torchrun-style scripts receive."""

import signal
import sys
from pathlib import Path

from launcher import SHORT_DETECT, LauncherTest

SCRIPT = """
import os, signal, sys, time
rank, received = os.environ["RANK"], []
if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    sys.exit(0 if os.path.exists("saved1") else "restarted before rank 1 had saved")
for name in os.environ.get("HANDLE", "").split():
    signal.signal(signal.Signals[name], lambda number, _: received.append(number))
try:
    with open("ready" + rank, "w") as file:
        print(os.getpid(), file=file)
    while not received:
        if rank == "0" and os.path.exists("fail"):
            sys.exit(3)
        time.sleep(0.01)
except KeyboardInterrupt:
    received.append(signal.SIGINT)
start = time.monotonic()
while time.monotonic() < start + float(os.environ.get("SAVE_S", 0)):
    time.sleep(0.01)
with open("saved" + rank, "w") as file:
    file.write(signal.Signals(received[0]).name)
"""

WRAPPED = ("sh", "-c", '"$0" main.py; true', sys.executable)


class ScriptSignalTest(LauncherTest):
    def start(self, *options, **keywords):
        launcher = self.launch(self.folder(main=SCRIPT), "--nproc", "2", *options, **keywords)
        launcher.wait_until(lambda: launcher.read("ready0") and launcher.read("ready1"))
        return launcher

    def test_script_receives_the_signal_that_it_handles(self):
        for sent, handled, to_all, wrapped, expected in [
            ("SIGTERM", "SIGTERM", False, False, "SIGTERM"),
            ("SIGTERM", "SIGTERM", True, False, "SIGTERM"),
            ("SIGTERM", "SIGTERM", True, True, "SIGTERM"),
            ("SIGUSR1", "SIGUSR1 SIGTERM", False, True, "SIGUSR1"),
            ("SIGTERM", "", False, False, "SIGINT"),
            ("SIGTERM", "", True, False, ""),
        ]:
            with self.subTest(sent=sent, handled=handled, to_all=to_all, wrapped=wrapped):
                keywords = {"command": WRAPPED, "SAVE_S": "0.2"} if wrapped else {}
                launcher = self.start(HANDLE=handled, **keywords)
                targets = launcher.processes() if to_all else [launcher.process.pid]
                if not handled:
                    # The launcher comes last, or its SIGINT could reach a script before this signal does.
                    targets.append(targets.pop(0))
                launcher.signal(signal.Signals[sent], targets)
                # The scripts exit with code 0, but the run is not complete.
                self.assertEqual(launcher.wait(), 130, launcher.read())
                self.assertEqual([launcher.read("saved0"), launcher.read("saved1")], [expected] * 2, launcher.read())
                self.assertNotIn("restarting", launcher.read())

    def test_script_has_time_to_save_after_another_rank_fails(self):
        # Saving takes longer than both the grace period for other scripts and the heartbeat timeout (2 s each).
        variables = {"HANDLE": "SIGTERM", "SAVE_S": "3"}
        restarted, last_attempt = (self.start(SHORT_DETECT, "--max-restarts", count, **variables) for count in "10")
        failed_at_start = self.start(SHORT_DETECT, **variables)
        for launcher in (restarted, last_attempt):
            launcher.signal(signal.SIGKILL, [int(launcher.read("ready0"))])
        (failed_at_start.folder / "fail").touch()
        for launcher, code in [(restarted, 0), (last_attempt, 137), (failed_at_start, 3)]:
            self.assertEqual((launcher.wait(), launcher.read("saved1")), (code, "SIGTERM"), launcher.read())
            self.assertNotIn("lost rank", launcher.read())

    def test_script_can_save_when_its_worker_shuts_down(self):
        launcher = self.start(HANDLE="SIGTERM", SAVE_S="0.2")
        # This is the signal with which a launcher or `muster up` shuts down a worker.
        workers = [
            pid for pid in launcher.processes()[1:4] if b"\0worker\0" in Path(f"/proc/{pid}/cmdline").read_bytes()
        ]
        launcher.signal(signal.SIGPWR, workers)
        launcher.wait_until(lambda: launcher.read("saved0") == launcher.read("saved1") == "SIGTERM")

    def test_script_is_killed_after_the_shutdown_timeout(self):
        launcher = self.start("--shutdown-timeout", "1", HANDLE="SIGTERM", SAVE_S="20")
        launcher.process.terminate()
        self.assertEqual((launcher.wait(), launcher.read("saved0")), (130, ""), launcher.read())
