"""Compare the adapters for Accelerate, TRL and Sentence Transformers with the stock classes under torchrun.

PYTHONPATH=python python benches/frameworks.py MUSTER [--workload ...] [--steps N]

The jobs alternate as described in `turns.py`.
"""

import argparse
import os
from collections.abc import Sequence
from pathlib import Path

import turns
from report.tables import MIN_PAIRS, format_header, format_row

SCRIPT = str(Path(__file__).resolve().with_name("frameworks_script.py"))
# The batch size of each rank.
BATCH_SIZES = {"accelerate": 16, "dpo": 2, "sentence-transformers": 32}


def commands(muster: str, workload: str, num_steps: int, script_options: Sequence[str] = ()) -> list[list[str]]:
    """Return the command of the stock classes, and then Muster's."""
    arguments = [workload, f"--batch-size={BATCH_SIZES[workload]}", f"--steps={2 * (turns.WARM_UP_STEPS + num_steps)}"]
    arguments += script_options
    return [[*turns.TORCHRUN, SCRIPT, "stock", *arguments], [*turns.muster_run(muster), SCRIPT, "muster", *arguments]]


def measure(workload: str, options: argparse.Namespace) -> list[str]:
    script_options = []
    if options.batch_size:
        script_options.append(f"--batch-size={options.batch_size}")
    if options.model:
        script_options.append(f"--model={options.model}")
    both = commands(options.muster, workload, options.steps, script_options)
    with turns.run_in_turns(both, options.steps) as (stock, muster):
        return turns.comparison(muster, stock)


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
