"""Measure the cost of the default recording (step digests and spike detection) when fine-tuning distilgpt2.

BASELINE=OLD_MUSTER BASELINE_PYTHONPATH=OLD/python PYTHONPATH=python python benches/recording.py MUSTER [--steps N]

The recording cannot be turned off, so BASELINE names a release build from before it, such as that of commit 14809c2e.
Both builds run the job of finetuning.py on two ranks, and take turns after every step. Each step is compared with the
mean of the baseline's steps before and after it.
"""

import argparse
import math
import os
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from finetuning import BATCH_SIZES, WARM_UP_STEPS, Case, run
from report.tables import format_header, format_row


def median_interval(values: list[float]) -> tuple[float, float]:
    """Return a 95 % confidence interval for the median, from order statistics. It treats the values as independent."""
    ordered = sorted(values)
    index = max(0, math.floor((len(ordered) - 1.96 * math.sqrt(len(ordered))) / 2) - 1)
    return ordered[index], ordered[-1 - index]


def measure(case: Case, baseline: str) -> dict[str, str]:
    options = [f"--checkpoint-every={case.num_steps}"]
    with tempfile.TemporaryDirectory() as turns, ThreadPoolExecutor() as pool:
        earlier = replace(case, muster=baseline, python_path=os.environ["BASELINE_PYTHONPATH"])
        pending = pool.submit(run, earlier, "muster", options=options, turns=turns, is_baseline=True)
        new = run(case, "muster", options=options, turns=turns)
        old = pending.result()
    # The baseline's final checkpoint overlaps with the last step.
    timed = range(WARM_UP_STEPS + 1, case.num_steps)
    added = [2 * new.step_s[step] / (old.step_s[step] + old.step_s[step + 1]) - 1 for step in timed]
    low, median, high = statistics.quantiles(added, n=4, method="inclusive")
    return {
        "step without recording, s": f"{statistics.median(old.step_s.values()):.2f}",
        "added time: median (quartiles)": f"{median:+.1%} ({low:+.1%} to {high:+.1%})",
        "95 % interval of the median": " to ".join(f"{end:+.1%}" for end in median_interval(added)),
        "added bytes of events per step": f"{(new.event_bytes - old.event_bytes) / case.num_steps:.0f}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("--api", choices=list(BATCH_SIZES), default="loop")
    parser.add_argument("--method", choices=["full", "lora"], default="full")
    parser.add_argument("--state-location", choices=["host", "device"], default="host")
    parser.add_argument("--steps", type=int, default=30)
    options = parser.parse_args()
    if not os.path.isfile(baseline := os.environ.get("BASELINE", "")) or "BASELINE_PYTHONPATH" not in os.environ:
        parser.error("set BASELINE to a muster binary without the recording, and BASELINE_PYTHONPATH to its package")
    if options.steps < WARM_UP_STEPS + 3:
        parser.error(f"--steps must be at least {WARM_UP_STEPS + 3}")
    batch_size = BATCH_SIZES[options.api]
    case = Case(options.muster, options.api, options.method, batch_size, options.steps, options.state_location)
    figures = measure(case, os.path.abspath(baseline))
    print(format_header("API", "method", "state", *figures))
    print(format_row(case.api, case.method, case.state_location, *figures.values()))


if __name__ == "__main__":
    main()
