"""Compare the adapters for Accelerate, TRL and Sentence Transformers with the stock classes under torchrun.

PYTHONPATH=python python benches/frameworks.py MUSTER [--workload ...] [--steps N]

The jobs alternate as described in `turns.py`.
"""

import argparse
import os
from pathlib import Path

import turns
from report.tables import MIN_PAIRS, format_header, format_row

SCRIPT = str(Path(__file__).resolve().with_name("frameworks_script.py"))
# The batch size of each rank.
BATCH_SIZES = {"accelerate": 16, "dpo": 2, "sentence-transformers": 32}


def measure(workload: str, options: argparse.Namespace) -> list[str]:
    arguments = [workload, f"--batch-size={options.batch_size or BATCH_SIZES[workload]}"]
    arguments += [f"--steps={2 * (turns.WARM_UP_STEPS + options.steps)}"]
    arguments += [f"--model={options.model}"] if options.model else []
    muster = [*turns.muster_run(options.muster), SCRIPT, "muster", *arguments]
    stock = [*turns.TORCHRUN, SCRIPT, "stock", *arguments]
    with turns.run_in_turns([muster, stock], options.steps) as (muster_job, stock_job):
        return turns.comparison(muster_job, stock_job)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("--workload", nargs="+", choices=list(BATCH_SIZES), default=list(BATCH_SIZES))
    parser.add_argument("--steps", type=int, default=15, help="the number of timed steps")
    parser.add_argument("--batch-size", type=int, help=f"per rank; default: {BATCH_SIZES}")
    parser.add_argument("--model", help="the name or absolute path of another pretrained model")
    options = parser.parse_args()
    if options.steps < MIN_PAIRS:
        parser.error(f"--steps must be at least {MIN_PAIRS}")
    print(format_header("workload", *turns.COLUMNS))
    for workload in options.workload:
        print(format_row(workload, *measure(workload, options)), flush=True)


if __name__ == "__main__":
    main()
