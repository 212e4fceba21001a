"""Count the traffic of machines with eight ranks, from the planner's shards and the programs' schedule.

PYTHONPATH=python python -m benches.network.counts MUSTER_BENCH

A cell has the bytes of the busiest machine relative to a ring all-reduce among the machines. The figure in parentheses
is for shards that are divided evenly among the ranks, without regard to machines. The missing rank is on
each machine in turn, and the worst case is shown.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial

from benches.report.tables import format_header, format_row

from .traffic import busiest_machine, cover_all

RANKS_PER_MACHINE = 8

# Returns the number of shards of each rank, given the total and the number of ranks on each machine.
Assign = Callable[[int, Sequence[int]], list[int]]


def planned(muster_bench: str, num_shards: int, sizes: Sequence[int]) -> list[int]:
    counts: list[int] = json.loads(subprocess.check_output([muster_bench, "shards", *map(str, [num_shards, *sizes])]))
    return counts


def even(num_shards: int, sizes: Sequence[int]) -> list[int]:
    share, rest = divmod(num_shards, sum(sizes))
    return [share + 1] * rest + [share] * (sum(sizes) - rest)


def relative_traffic(assign: Assign, num_shards: int, sizes: Sequence[int]) -> float:
    machines = [str(number) for number, size in enumerate(sizes) for _ in range(size)]
    ring = 2 * (len(sizes) - 1) / len(sizes)
    return busiest_machine(cover_all(assign(num_shards, sizes)), machines) / ring


def main(muster_bench: str) -> None:
    print(format_header("machines", "shards", "whole", "without one rank", "without one machine"))
    for num_machines in (4, 6, 32):
        whole = [RANKS_PER_MACHINE] * num_machines
        without_rank = [[*whole[:at], RANKS_PER_MACHINE - 1, *whole[at + 1 :]] for at in range(num_machines)]
        for num_shards in (sum(whole), 4 * sum(whole)):
            cells = []
            for worlds in ([whole], without_rank, [whole[1:]]):
                own, plain = (
                    max(relative_traffic(assign, num_shards, sizes) for sizes in worlds)
                    for assign in (partial(planned, muster_bench), even)
                )
                cells.append(f"{own:.2f} ({plain:.2f})")
            print(format_row(num_machines, num_shards, *cells), flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
