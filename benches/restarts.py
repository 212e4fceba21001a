"""Measure how long PyTorch ranks take to resume training after one is killed, and how many restarts fail.

python benches/restarts.py target/release/muster 100

Run this with a Python that has torch. Two ranks run steps of 20 ms, and one of them is killed 50 to 400 ms after each
restart.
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

PROGRAM = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
values = torch.ones(1000)
while True:
    dist.all_reduce(values)
    values /= 2
    print("step", os.getpid(), time.time(), flush=True)
    time.sleep(0.02)
"""


def main(muster: str, num_kills: int) -> None:
    rng = random.Random(1)
    delays: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "steps.py").write_text(PROGRAM)
        command = [os.path.abspath(muster), "run", "--state", f"{folder}/state", "--nproc", "2"]
        command += ["--max-restarts", str(num_kills), "--", sys.executable, "steps.py"]
        run = subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        assert run.stdout is not None
        pid_by_rank: dict[str, int] = {}
        old_pids: set[int] = set()
        killed_at, next_kill_at = 0.0, 0.0
        for line in run.stdout:
            if not (found := re.match(r"\[(\d)\] step (\d+) ([\d.]+)", line)):
                continue
            rank, pid, now = found[1], int(found[2]), float(found[3])
            if killed_at and pid not in old_pids:
                delays.append(now - killed_at)
                killed_at, next_kill_at, pid_by_rank = 0.0, now + rng.uniform(0.05, 0.4), {}
                if len(delays) == num_kills:
                    break
            pid_by_rank[rank] = pid
            if not killed_at and now > next_kill_at and len(pid_by_rank) == 2:
                old_pids, killed_at = set(pid_by_rank.values()), time.time()
                os.kill(pid_by_rank[rng.choice("01")], signal.SIGKILL)
        run.send_signal(signal.SIGINT)
        run.communicate()
    delays.sort()
    print(f"{len(delays)} of {num_kills} restarts; time to the next step:", end=" ")
    print(f"median {delays[len(delays) // 2]:.2f} s, max {delays[-1]:.2f} s")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
