"""Estimate the cost of replica groups on GPUs, with the tests' stand-ins. Nothing here uses a GPU.

    export PYTHONPATH=tests/gpu/pytorch
    python benches/group_estimates.py MUSTER memory     the peak bytes per parameter, for each setting
    python benches/group_estimates.py MUSTER step       the time and traffic of a step of an 8B model

Both run Muster and stock FSDP2 on groups of two processes. `python/tests/devices/simulated_clock.py` has the assumed
hardware.
"""

import argparse
import os
import sys
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

import gpu_standin
from report import ROOT
from report.tables import format_header, format_row

FOLDERS = [str(ROOT / "python" / name) for name in ("", "tests", "tests/adapters", "tests/devices")]
LINKS = {"nvlink": "NVLink", "network": "InfiniBand", "pcie": "PCIe", "tcp": "TCP"}
# The first steps create the optimizer's state, and pin the files.
WARM_UP_STEPS = 5


class Setting(NamedTuple):
    """A way to train. Two groups stand for any larger number."""

    name: str
    num_groups: int = 1
    # None for stock PyTorch.
    shards_per_group: int | None = 1
    has_shadows: bool = False

    def train(self, micro_batches: int = 1, **settings: object) -> list[dict[str, Any]]:
        """Return the measurements of each step. ``micro_batches`` are those of one member."""
        from device_case import lines
        from fsdp_case import STOCK, in_groups, train

        num_groups = min(self.num_groups, 2)
        options = STOCK
        if self.shards_per_group is not None:
            flags = [] if self.has_shadows else ["--no-shadows"]
            options = in_groups(*flags, shards=self.shards_per_group * num_groups)
        return lines(train(options, 2 * num_groups, micro_batches=micro_batches * num_groups, **settings), "step")

    def bytes_per_parameter(self, micro_batches: int = 1) -> float:
        return self.train(micro_batches, measures_memory=True, steps=2)[-1]["bytes_per_parameter"]


FSDP = Setting("FSDP2", shards_per_group=None)
HSDP = Setting("HSDP", num_groups=8, shards_per_group=None)
WITHOUT_SHADOWS = Setting("one group, `--no-shadows`")
WITH_SHADOWS = Setting("one group", has_shadows=True)


def memory() -> None:
    print(format_header("micro-batches per member", "shards per group", "FSDP2", "one group", "several groups"))
    for micro_batches, shards in [(1, 1), (8, 1), (2, 2), (8, 2), (4, 4), (8, 8)]:
        settings = [FSDP, Setting("", shards_per_group=shards), Setting("", num_groups=2, shards_per_group=shards)]
        cells = [f"{setting.bytes_per_parameter(micro_batches):.1f}" for setting in settings]
        print(format_row(micro_batches, shards, *cells), flush=True)


def step() -> None:
    from simulated_clock import NUM_PARAMETERS, SLOW_MOTION

    traffic_names = [f"{name}, GB" for name in LINKS.values()]
    print(format_header("GPUs", "system", "step, s", "pause, s", "memory, GB", *traffic_names))
    for num_gpus, settings in [
        (8, [FSDP, WITHOUT_SHADOWS, WITH_SHADOWS]),
        (64, [FSDP, WITHOUT_SHADOWS, WITH_SHADOWS]),
        (64, [HSDP, Setting("eight groups", num_groups=8)]),
    ]:
        times = []
        for setting in settings:
            size = num_gpus // setting.num_groups
            clock = {"group_size": size, "num_groups": setting.num_groups}
            steps = setting.train(clock=clock, steps=WARM_UP_STEPS + 3)[WARM_UP_STEPS - 1 :]
            times.append(median(end["time"] - start["time"] for start, end in pairwise(steps)) / SLOW_MOTION)
            before, after = (each["traffic"] for each in steps[-2:])
            num_bytes = [setting.bytes_per_parameter() * NUM_PARAMETERS / size]
            num_bytes += [after.get(link, 0) - before.get(link, 0) for link in LINKS]
            seconds = [f"{value:.2f}" for value in (times[-1], times[-1] - times[0])]
            print(format_row(num_gpus, setting.name, *seconds, *(f"{it / 1e9:.1f}" for it in num_bytes)), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("muster")
    parser.add_argument("part", choices=["memory", "step"])
    args = parser.parse_args()
    # The tests' modules read these when they are imported. Their runs have other working directories.
    muster = os.path.abspath(args.muster) if os.sep in args.muster else args.muster
    os.environ.update(MUSTER=muster, PYTHONPATH=os.pathsep.join(FOLDERS), OMP_NUM_THREADS="1")
    sys.path[:0] = FOLDERS
    gpu_standin.start_machine()
    {"memory": memory, "step": step}[args.part]()


if __name__ == "__main__":
    main()
