"""Compare Muster with DDP under torchrun when fine-tuning distilgpt2 on two ranks.

PYTHONPATH=python python benches/finetuning.py MUSTER {memory,pause,both} [--api ...] [--method ...] [--rounds N]

The loop is a muster.Run with one shard per rank. The trainer is muster.transformers.Trainer with its default shards,
or with one per rank if the state is on the device, beside transformers.Trainer at the same global batch. The two
systems alternate, and ratios are taken within a round. Both systems get Muster's allocator settings.
`finetuning_speed.py` compares only the speed, and more precisely.

Sampling memory slows a run down. `both` therefore samples it only before and after the steps that it times. Its two
jobs take turns after every step, and its CPU time is that of one training process. One snapshot of the state of full
fine-tuning has 0.98 GB.
"""

import argparse
import itertools
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from report.allocator import allocator_variables
from report.tables import Spread, format_header, format_row
from turns import descendants

SCRIPT = Path(__file__).resolve().with_name("finetuning_script.py")
BATCH_SIZES = {"loop": 2, "trainer": 8}
# The first steps allocate memory, and are not timed.
WARM_UP_STEPS = 2
KILL_AT_STEP = 5
SAMPLING_INTERVAL_S = 0.1
CLOCK_LINE = re.compile(r"clock (\d+) (\d+) ([\d.]+) ([\d.]+) ([\d.]+)")


@dataclass(frozen=True)
class Case:
    """A configuration that both systems run."""

    muster: str
    api: str
    method: str
    batch_size: int
    num_steps: int
    state_location: str
    python_path: str = os.environ.get("PYTHONPATH", "")


@dataclass(frozen=True)
class Result:
    """The measurements of one run. Times are keyed by step, and come from the process that ran every step."""

    step_s: dict[int, float]
    compute_s: dict[int, float]
    cpu_s: dict[int, float]
    # Step 1 includes the launch, and the step after the last stands for the exit.
    peak_bytes: dict[int, int]
    # The total size of the stored step and spike events.
    event_bytes: int


def read_size(path: str, field: str) -> int:
    return 1024 * sum(map(int, re.findall(rf"{field}:\s+(\d+) kB", Path(path).read_text())))


def memory_bytes(root: int) -> int:
    """Return the memory of a process tree. Shared pages count once, and memfd pages count even if unmapped."""
    private = 0
    memfds = {}
    libraries: dict[str, int] = {}
    for pid in descendants(root):
        with suppress(OSError):
            private += read_size(f"/proc/{pid}/smaps_rollup", "Pss_Anon")
            # A proportional share of the libraries would depend on the processes outside the tree.
            program = os.readlink(f"/proc/{pid}/exe")
            libraries[program] = max(libraries.get(program, 0), read_size(f"/proc/{pid}/status", "RssFile"))
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError):
                    if os.readlink(descriptor).startswith("/memfd:"):
                        stat = descriptor.stat()
                        memfds[stat.st_ino] = 512 * stat.st_blocks
    return private + sum(memfds.values()) + sum(libraries.values())


def current_step(log: Path) -> int:
    return 1 + max((int(step) for _, step, *_ in CLOCK_LINE.findall(log.read_text())), default=0)


def run(
    case: Case,
    system: str,
    *,
    sampled_steps: Container[int] = (),
    kills: bool = False,
    options: Sequence[str] = (),
    turns: str = "",
    is_baseline: bool = False,
) -> Result:
    """Run the script to completion under one of the two launchers, and sample its memory in ``sampled_steps``."""
    if system == "muster":
        shards = ["--shards", "2"] if case.api == "loop" else []
        launcher = [case.muster, "run", "--nproc", "2", *shards, f"--state-location={case.state_location}"]
        launcher += [] if kills else ["--detect-ms=20000"]
        launcher += [*options, "--", sys.executable]
    else:
        launcher = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    with tempfile.TemporaryDirectory() as folder:
        command = [*launcher, str(SCRIPT), system, case.api, case.method, f"--folder={folder}"]
        command += [f"--batch-size={case.batch_size}", f"--steps={case.num_steps}"]
        command += [f"--kill-at={KILL_AT_STEP}"] if kills else []
        command += [f"--turns={turns}"] if turns else []
        command += ["--baseline"] if is_baseline else []
        command += ["--one-shard-per-rank"] if case.state_location == "device" else []
        paths = [os.path.abspath(path) for path in case.python_path.split(os.pathsep) if path]
        variables = {"MUSTER_STATE": f"{folder}/state", "OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(paths)}
        variables |= allocator_variables()
        if not sampled_steps:
            # The trainer measures split batches in its first step, which is not timed.
            variables["MUSTER_MEASURE_SPLIT"] = "0"
        log = Path(folder, "log")
        peak_bytes: dict[int, int] = {}
        with log.open("w") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output, cwd=folder, env=os.environ | variables)
        while sampled_steps and process.poll() is None:
            if current_step(log) in sampled_steps:
                # A sample that ends in the next step may include that step's checkpoint.
                num_bytes = memory_bytes(process.pid)
                step = current_step(log)
                peak_bytes[step] = max(peak_bytes.get(step, 0), num_bytes)
            time.sleep(SAMPLING_INTERVAL_S)
        exit_code = process.wait()
        if turns:
            # From now on, the other job does not wait for its turn.
            Path(turns, "exit").touch()
        if exit_code != 0 or kills != Path(folder, "killed").exists():
            sys.exit(f"{' '.join(command)} failed:\n{log.read_text()}")
        lines = CLOCK_LINE.findall(log.read_text())
        events = [line for path in Path(folder).rglob("events/*.jsonl") for line in path.read_bytes().splitlines()]
    event_bytes = sum(len(line) for line in events if re.search(rb'"event":"(step|spike)"', line))
    survivor = statistics.mode(pid for pid, *_ in lines)
    times = {int(step): list(map(float, values)) for pid, step, *values in lines if pid == survivor}
    steps = range(WARM_UP_STEPS + 1, case.num_steps + 1)
    step_s = {step: times[step][0] - times[step - 1][0] for step in steps}
    cpu_s = {step: times[step][2] - times[step - 1][2] for step in steps}
    return Result(step_s, {step: times[step][1] for step in steps}, cpu_s, peak_bytes, event_bytes)


def measure_memory(case: Case) -> dict[str, float]:
    results = (run(case, system, sampled_steps=range(case.num_steps + 2)) for system in ("ddp", "muster"))
    ddp, muster = (max(result.peak_bytes.values()) / 1e9 for result in results)
    return {"Muster, GB": muster, "DDP, GB": ddp, "Muster / DDP": muster / ddp}


def measure_both(case: Case) -> dict[str, float]:
    """Sample memory during the warm-up and the last two steps. Muster saves a checkpoint after each of those two."""
    last = case.num_steps
    # One job is still sampled while the other runs the step after the warm-up.
    timed = range(WARM_UP_STEPS + 2, last - 1)
    sampled = {*range(WARM_UP_STEPS + 1), last - 1, last, last + 1}
    with tempfile.TemporaryDirectory() as turns, ThreadPoolExecutor() as pool:
        stock = pool.submit(run, case, "ddp", sampled_steps=sampled, turns=turns, is_baseline=True)
        muster = run(case, "muster", sampled_steps=sampled, options=[f"--checkpoint-every={last - 1}"], turns=turns)
        ddp = stock.result()
    print(f"DDP: {ddp}\nMuster: {muster}", file=sys.stderr)

    def typical(seconds: dict[int, float]) -> float:
        return statistics.median(seconds[step] for step in timed)

    ddp_bytes = max(ddp.peak_bytes.values())
    muster_bytes = max(num_bytes for step, num_bytes in muster.peak_bytes.items() if step < last)
    return {
        "speedup": typical(ddp.step_s) / typical(muster.step_s),
        "CPU time / DDP": typical(muster.cpu_s) / typical(ddp.cpu_s),
        "DDP, GB": ddp_bytes / 1e9,
        "memory / DDP": muster_bytes / ddp_bytes,
        "added by a checkpoint, GB": max(0, muster.peak_bytes[last] - muster_bytes) / 1e9,
        "added at the exit, GB": max(0, muster.peak_bytes[last + 1] - muster_bytes) / 1e9,
    }


def measure_pause(case: Case) -> dict[str, float]:
    """Kill rank 1's program after a backward pass. The pause is how much longer that step takes than usual."""
    result = run(case, "muster", kills=True)
    before = range(WARM_UP_STEPS + 1, KILL_AT_STEP)
    typical = statistics.median(result.step_s[step] for step in before)
    compute = statistics.median(result.compute_s[step] for step in before)
    pause = result.step_s[KILL_AT_STEP] - typical
    later = max(seconds for step, seconds in result.step_s.items() if step > KILL_AT_STEP) - typical
    return {
        "pause, s": pause,
        "lost compute, s": compute,
        "difference, s": pause - compute,
        "longest later pause, s": later,
    }


def main() -> None:
    measures = {"memory": measure_memory, "pause": measure_pause, "both": measure_both}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("measure", choices=list(measures))
    parser.add_argument("--api", nargs="+", choices=list(BATCH_SIZES), default=list(BATCH_SIZES))
    parser.add_argument("--method", nargs="+", choices=["full", "lora"], default=["full", "lora"])
    parser.add_argument("--batch-size", type=int, help=f"the global batch size; default: {BATCH_SIZES}")
    parser.add_argument("--state-location", choices=["host", "device"], default="host", help="device reduces over gloo")
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    min_steps = 1 + {"pause": KILL_AT_STEP, "both": WARM_UP_STEPS + 3}.get(options.measure, WARM_UP_STEPS)
    if options.steps < min_steps or options.rounds < 1:
        parser.error(f"{options.measure} needs at least {min_steps} steps and one round")
    for index, (api, method) in enumerate(itertools.product(options.api, options.method)):
        batch_size = options.batch_size or BATCH_SIZES[api]
        case = Case(options.muster, api, method, batch_size, options.steps, options.state_location)
        rounds = [measures[options.measure](case) for _ in range(options.rounds)]
        if index == 0:
            print(format_header("API", "method", *rounds[0]))
        cells = [Spread.of(figures[name] for figures in rounds) for name in rounds[0]]
        print(format_row(api, method, *cells), flush=True)


if __name__ == "__main__":
    main()
