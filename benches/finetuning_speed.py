"""Compare the speed of fine-tuning distilgpt2 with that of DDP.

PYTHONPATH=python python benches/finetuning_speed.py MUSTER [--api ...] [--method ...] [--steps N]

The jobs alternate as described in `turns.py`. The trainer runs with its default of four shards, and with one per rank.
"""

import argparse
import itertools
import os

import turns
from finetuning import BATCH_SIZES, SCRIPT
from report.tables import MIN_PAIRS, format_header, format_row

SHARDS = {"loop": (2,), "trainer": (2, 4)}
# The loop's steps are shorter, and vary more.
NUM_STEPS = {"loop": 60, "trainer": 15}


def commands(muster: str, api: str, method: str, num_steps: int) -> list[list[str]]:
    """Return the command of DDP, and then Muster's for each number of shards."""
    arguments = [api, method, "--folder=out", "--report-steps", f"--batch-size={BATCH_SIZES[api]}"]
    arguments += [f"--steps={2 * (turns.WARM_UP_STEPS + num_steps)}"]
    launchers = (turns.muster_run(muster, num_shards) for num_shards in SHARDS[api])
    own = [[*launcher, str(SCRIPT), "muster", *arguments] for launcher in launchers]
    return [[*turns.TORCHRUN, str(SCRIPT), "ddp", *arguments], *own]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("--api", nargs="+", choices=list(SHARDS), default=list(SHARDS))
    parser.add_argument("--method", nargs="+", choices=["full", "lora"], default=["full", "lora"])
    parser.add_argument("--steps", type=int, help=f"the number of timed steps; default: {NUM_STEPS}")
    options = parser.parse_args()
    if options.steps is not None and options.steps < MIN_PAIRS:
        parser.error(f"--steps must be at least {MIN_PAIRS}")
    print(format_header("API", "method", "shards", *turns.COLUMNS))
    for api, method in itertools.product(options.api, options.method):
        num_steps = options.steps or NUM_STEPS[api]
        with turns.run_in_turns(commands(options.muster, api, method, num_steps), num_steps) as (stock, *jobs):
            for num_shards, job in zip(SHARDS[api], jobs, strict=True):
                print(format_row(api, method, num_shards, *turns.comparison(job, stock)), flush=True)


if __name__ == "__main__":
    main()
