"""Measure how long the ranks of a torchrun script take to resume training after one is killed.

python benches/restarts.py MUSTER KILLS [SLOW_KILLS]

Run this with a Python that has torch. Two ranks run steps of 20 ms, and one of them is killed 50 to 400 ms after each
restart. SLOW_KILLS adds the launchers that import torch on every start. Fails unless every restart succeeds.
"""

import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from report.tables import Spread, format_header, format_row

PROGRAM = r"""
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
values = torch.ones(1000)
while True:
    dist.all_reduce(values)
    values /= 2
    os.write(1, f"step {dist.get_rank()} {os.getpid()} {time.time()}\n".encode())
    time.sleep(0.02)
"""


def measure(launcher: list[str], num_kills: int, program: str = PROGRAM) -> list[float]:
    """Return the seconds from each kill to the next step."""
    rng = random.Random(1)
    delays: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "steps.py").write_text(program)
        command = [*launcher, "--nproc-per-node=2", f"--max-restarts={num_kills}", "--", sys.executable, "steps.py"]
        # With a shared store, torchrun's restarted ranks can read the addresses of the previous ones, and fail.
        variables = {"MUSTER_STATE": f"{folder}/state", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        run = subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=subprocess.PIPE, text=True)
        assert run.stdout is not None
        pid_by_rank: dict[str, int] = {}
        old_pids: set[int] = set()
        killed_at = 0.0
        next_kill_at = 0.0
        for line in run.stdout:
            if not (found := re.search(r"step (\d) (\d+) ([\d.]+)", line)):
                continue
            rank = found[1]
            pid = int(found[2])
            now = float(found[3])
            if killed_at and pid not in old_pids:
                delays.append(now - killed_at)
                killed_at = 0.0
                next_kill_at = now + rng.uniform(0.05, 0.4)
                pid_by_rank = {}
                if len(delays) == num_kills:
                    break
            pid_by_rank[rank] = pid
            if not killed_at and now > next_kill_at and len(pid_by_rank) == 2:
                old_pids = set(pid_by_rank.values())
                killed_at = time.time()
                os.kill(pid_by_rank[rng.choice("01")], signal.SIGKILL)
        run.send_signal(signal.SIGINT)
        run.communicate()
    if len(delays) < num_kills:
        sys.exit(f"{' '.join(command)} ended after {len(delays)} of {num_kills} restarts")
    return delays


def main(muster: str, num_kills: int, num_slow_kills: int = 0) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--no-python"]
    launchers = [
        ("`muster run`", [muster, "run"], num_kills),
        ("`muster run` without preloading torch", [muster, "run", "--preload=json"], num_slow_kills),
        ("torchrun", torchrun, num_slow_kills),
    ]
    print(format_header("launcher", "kills", "kill to next step, s"))
    for name, launcher, kills in launchers:
        if kills:
            print(format_row(name, kills, Spread.of(measure(launcher, kills))), flush=True)


if __name__ == "__main__":
    main(os.path.abspath(sys.argv[1]), *map(int, sys.argv[2:]))
