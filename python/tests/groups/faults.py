"""A folder through which a test observes the members of a job, and has one of them cause a failure."""

import json
import os
import signal
import threading
from collections import defaultdict
from pathlib import Path

POINTS = ["forward", "backward", "clip", "step", "updated", "evaluate"]
KINDS = ["kill program", "kill rank", "kill worker", "freeze program", "freeze rank"]


class Faults:
    def __init__(self, folder):
        self.folder = Path(folder)

    def arm(self, kind, point, position, delay_s=0, step="any"):
        """Have the first member at ``position`` that reaches ``point`` cause a failure."""
        (draft := self.folder / "draft").write_text(json.dumps([kind, delay_s]))
        draft.rename(self.folder / f"armed-{step}-{point}-{position}")

    def reach(self, point, step):
        """Record a member's progress, and cause the failure that is armed for it."""
        self._append(point, step)
        for when in ("any", step):
            claimed = self.folder / f"claimed-{os.getpid()}"
            try:
                (self.folder / f"armed-{when}-{point}-{os.environ['RANK']}").rename(claimed)
            except FileNotFoundError:
                continue
            kind, delay_s = json.loads(claimed.read_text())
            if delay_s:
                threading.Timer(delay_s, self._fail, [kind, step]).start()
            else:
                self._fail(kind, step)

    def _fail(self, kind, step):
        self._append("failure", step)
        action, target = kind.split()
        if action == "raise":
            raise ValueError("a planted error")
        if action == "hang":
            threading.Event().wait()
        number = signal.SIGKILL if action == "kill" else signal.SIGSTOP
        rank = int(json.loads(os.environ["MUSTER_PROGRAM_PLAN"])["socket"].split("-")[2])
        if target == "worker":
            _signal_worker(int(Path(f"/proc/{rank}/stat").read_text().rpartition(")")[2].split()[1]), number)
        else:
            os.kill(rank if target == "rank" else os.getpid(), number)

    def _append(self, point, step):
        with open(self.folder / "trace", "a") as trace:
            trace.write(f"{point} {step} {os.getpid()}\n")

    def trace(self, last=None):
        path = self.folder / "trace"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [(point, int(step), pid) for point, step, pid in map(str.split, lines[-(last or 0) :])]

    def victims(self):
        return [pid for point, _, pid in self.trace() if point == "failure"]

    def has_recovered(self, num_members, victim=None):
        """Return whether that many members, without the victim, have computed and applied the latest steps."""
        members = defaultdict(set)
        for point, step, pid in self.trace(last=30 * num_members):
            members[point, step].add(pid)
        newest = max((step for _, step in members), default=0)
        complete = members["forward", newest - 1] & members["updated", newest - 1] & members["forward", newest]
        return len(complete - {victim}) == num_members

    def recomputed_steps(self):
        """Return the steps that a member computed after some member had begun their update."""
        committed = -1
        repeated = set()
        for point, step, _ in self.trace():
            if point == "clip":
                committed = max(committed, step)
            elif point == "forward" and step <= committed:
                repeated.add(step)
        return repeated


def _signal_worker(pid, number):
    """Send a signal to a daemon and its children, which are a worker's ranks."""
    files = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for file in files for child in file.read_text().split()]
    for target in [pid, *children]:
        os.kill(target, number)
