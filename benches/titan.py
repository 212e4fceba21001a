"""Compare torchtitan's Llama 3 8B under `muster run --adapt` with stock HSDP. Nothing here uses a GPU.

    PYTHONPATH=python:tests/gpu/pytorch python benches/titan.py MUSTER

The Python needs torchtitan. Each GPU is a real process, and the default 16 need about 14 GB of memory. README.md has
the method.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from statistics import median
from typing import NamedTuple

from gpu_standin.nccl_memory import Communicator
from launch_timeline import Launch, Timeline
from muster._reduction.nccl import MAX_CHANNELS
from recipe_memory import GIB, LAST_STEP, Result, measure
from report import ROOT
from report.tables import format_header, format_row

DATA_SCRIPT = ROOT / "python/tests/titan/programs/write_data.py"
NUM_LISTED_KERNELS = 10


class Layout(NamedTuple):
    """Each group has a machine."""

    num_groups: int
    group_size: int
    num_layers: int

    @property
    def num_gpus(self) -> int:
        return self.num_groups * self.group_size

    def nccl_bytes(self, is_adapted: bool) -> int:
        """Return the calculated buffers of the communicators that carry parameters and gradients."""
        within = Communicator(num_ranks=self.group_size, spans_machines=False).ring_bytes()
        if not is_adapted:
            return within + Communicator(num_ranks=self.num_groups, spans_machines=True).ring_bytes()
        column = Communicator(num_ranks=self.num_groups, spans_machines=True, max_ctas=MAX_CHANNELS)
        return within + column.transfer_bytes(num_local_peers=0, num_remote_peers=self.num_groups - 1)


class Process(NamedTuple):
    """The launches of the last two steps."""

    previous: list[Launch]
    last: list[Launch]

    def step_s(self, counts_host: bool) -> float:
        timeline = Timeline(counts_host)
        # The host may begin a step long before the GPU does.
        timeline.run(self.previous)
        return timeline.run(self.last)

    def kernel_s(self) -> Counter[str]:
        totals: dict[str, float] = {}
        for launch in self.last:
            if launch.kind in ("kernel", "reduction"):
                totals[launch.name] = totals.get(launch.name, 0) + launch.kernel_s
        return Counter(totals)


def train(muster: str | None, layout: Layout, folder: Path) -> tuple[Result, list[Process]]:
    """Run the recipe, under ``muster`` if there is one. A stock run that is already in the folder is reused."""
    launches = folder / "-".join(["adapted" if muster else "stock", *map(str, layout)])
    result_file = launches / "result.json"
    if muster or not result_file.exists():
        shutil.rmtree(launches, ignore_errors=True)
        launches.mkdir()
        os.environ["TITAN_SETTINGS"] = json.dumps({**layout._asdict(), "data": str(folder), "launches": str(launches)})
        result_file.write_text(json.dumps(measure(_command(muster, layout), layout.num_gpus)))
    processes = []
    for last in launches.glob(f"{LAST_STEP}-*.json"):
        previous = last.with_name(f"{LAST_STEP - 1}-{last.name.partition('-')[2]}")
        processes.append(Process(_read_launches(previous), _read_launches(last)))
    return Result(*json.loads(result_file.read_text())), processes


def _command(muster: str | None, layout: Layout) -> list[str]:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    program = ["-m", "torchtitan.train", "--module", "titan_recipe", "--config", "llama"]
    if muster is None:
        return [*torchrun, f"--nproc-per-node={layout.num_gpus}", *program]
    options = ["--adapt", f"--nproc={layout.num_gpus}", f"--group-size={layout.group_size}", "--detect-ms=20000"]
    # Only a lone group makes shadow copies, but the ranks would check that the host has room for them.
    options.append("--no-shadows")
    # On few cores, the first step ends after the default interval.
    options.append(f"--checkpoint-every={LAST_STEP + 100}")
    return [muster, "run", *options, "--", sys.executable, *program]


def _read_launches(path: Path) -> list[Launch]:
    return [Launch(*fields) for fields in json.loads(path.read_text())]


def figures(result: Result, processes: list[Process], nccl_bytes: int) -> dict[str, float]:
    """Return the memory of the fullest GPU, and the other values as medians over the processes."""
    transfers = [[launch for launch in each.last if launch.kind == "transfer"] for each in processes]
    return {
        "peak allocated, GiB": result.allocated_bytes / GIB,
        "with NCCL's buffers, GiB (calculated)": (result.allocated_bytes + nccl_bytes) / GIB,
        "peak reserved, GiB": result.reserved_bytes / GIB,
        "step, s (calculated)": median(each.step_s(counts_host=True) for each in processes),
        "step without host time, s (calculated)": median(each.step_s(counts_host=False) for each in processes),
        "kernels, s (calculated)": median(sum(each.kernel_s().values()) for each in processes),
        "host time, s": median(sum(launch.host_s for launch in each.last) for each in processes),
        "sent to other groups, GB": median(sum(launch.num_bytes for launch in each) for each in transfers) / 1e9,
    }


def compare(muster: str, layout: Layout, folder: Path) -> None:
    subprocess.run([sys.executable, DATA_SCRIPT], cwd=folder, check=True)
    stock, stock_processes = train(None, layout, folder)
    adapted, adapted_processes = train(muster, layout, folder)
    expected = figures(stock, stock_processes, layout.nccl_bytes(is_adapted=False))
    actual = figures(adapted, adapted_processes, layout.nccl_bytes(is_adapted=True))
    print(format_header("per GPU", "stock HSDP", "Muster", "ratio"))
    for name, value in expected.items():
        print(format_row(name, f"{value:.3f}", f"{actual[name]:.3f}", f"{actual[name] / value:.3f}"))
    print(format_row("waits for the GPU", stock.waits, adapted.waits, ""))

    print("\n" + format_header("kernel", "added by Muster, ms (calculated)"))
    added = adapted_processes[0].kernel_s() - stock_processes[0].kernel_s()
    for name, seconds in added.most_common(NUM_LISTED_KERNELS):
        print(format_row(name, f"{1000 * seconds:.1f}"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath, help="the binary")
    parser.add_argument("--groups", type=int, default=2, choices=range(2, 9), metavar="N")
    parser.add_argument("--group-size", type=int, default=8)
    parser.add_argument("--layers", type=int, default=32, help="fewer layers fit smaller groups")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the launches here, and reuse a stock run")
    options = parser.parse_args()
    layout = Layout(num_groups=options.groups, group_size=options.group_size, num_layers=options.layers)
    folders = [os.environ["PYTHONPATH"], str(ROOT / "benches"), str(ROOT / "benches/peers")]
    with tempfile.TemporaryDirectory() as temporary:
        os.environ.update(PYTHONPATH=os.pathsep.join(folders), STANDIN_GPUS=str(layout.num_gpus))
        os.environ.update(HF_HOME=temporary, HF_HUB_OFFLINE="1")
        # With the huge pages that Muster's ranks ask for, the stand-in's buffers without values would take memory.
        os.environ.update(GLIBC_TUNABLES="glibc.malloc.hugetlb=0")
        if options.keep:
            options.keep.mkdir(exist_ok=True)
        compare(options.muster, layout, (options.keep or Path(temporary)).resolve())


if __name__ == "__main__":
    main()
