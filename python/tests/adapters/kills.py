"""Plans kills at seeded points of a script, and performs them.

In a test:

    ScriptRunner("transformers").run(folder, ["script.py"], ranks=2, kills=plan(seed, {"forward": 20, "save": 15}))

In the script:

    kill_point("forward", step, is_first)
"""

import json
import os
import random
import signal
import threading
from contextlib import suppress
from pathlib import Path


def seeds(default):
    """Return the range of seeds in ``KILL_SEEDS``, such as ``0:50``, or else the first ``default`` seeds."""
    return range(*map(int, os.environ.get("KILL_SEEDS", f"0:{default}").split(":")))


def plan(seed, last_steps, count=3):
    """Choose random kills. ``last_steps`` maps each kill point to the last step that is sure to reach it."""
    generator = random.Random(seed)
    return [
        {
            "point": point,
            "step": generator.randint(1, last_steps[point]),
            "only_first": generator.random() < 0.5,
            "whole_rank": generator.random() < 0.3,
        }
        for point in generator.choices(sorted(last_steps), k=count)
    ]


def kill_point(point, step, is_first=True):
    """Perform a planned kill of this process or its rank, if one is due. Each happens once in a run."""
    for number, kill in enumerate(json.loads(os.environ.get("KILLS", "[]"))):
        if kill["point"] == point and step >= kill["step"] and (is_first or not kill["only_first"]):
            try:
                Path(os.environ["KILLS_FOLDER"], f"kill-{number}").touch(exist_ok=False)
            except FileExistsError:
                continue
            print(f"KILL {kill} at step {step}", flush=True)
            if kill.get("silent"):
                # The peers notice nothing but missing data, as when a machine loses power.
                os.kill(_rank_pid(), signal.SIGSTOP)
                signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
            if kill.get("whole_machine"):
                _kill_machine(_rank_pid(), with_launcher=kill["with_launcher"])
            elif kill["whole_rank"]:
                os.kill(_rank_pid(), signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)


def _rank_pid():
    return int(json.loads(os.environ["MUSTER_PROGRAM_PLAN"])["socket"].split("-")[2])


def _children(pid):
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        # The thread may have exited.
        with suppress(OSError):
            yield from map(int, children.read_text().split())


def _kill_machine(rank, with_launcher):
    """Kill all ranks of this rank's launcher. The first launcher runs the coordinator, and so is always spared."""
    launcher = int(os.environ["KILLS_LAUNCHER_PID"])
    daemons = list(_children(launcher))
    pids = [launcher, *daemons] if with_launcher and os.environ["MACHINE"] != "0" else []
    pids += [pid for daemon in daemons for pid in _children(daemon)]
    # This process exits with its own rank.
    for pid in sorted(pids, key=lambda pid: pid == rank):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
