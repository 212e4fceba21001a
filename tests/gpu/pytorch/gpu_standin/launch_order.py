"""Searches the processes' logs of NCCL launches for a cycle. ``../src/nccl_records.c`` describes their format.

NCCL's kernels need not run concurrently, so each GPU must be able to finish one launch before it starts the next. A
collective or a message can complete only while all its processes are in the launches that contain it.
"""

from collections.abc import Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import groupby
from typing import NamedTuple


class _Part(NamedTuple):
    """A collective or a message."""

    communicator: str
    name: str


class _Boundary(NamedTuple):
    """The point at which a process has finished the launches before ``position``."""

    process: str
    position: int


def find_cycle(logs: Mapping[str, Sequence[str]]) -> str | None:
    """Describe launches that would wait for each other, if there are any. ``logs`` has the lines of each process."""
    graph: TopologicalSorter[_Part | _Boundary] = TopologicalSorter()
    for process, lines in logs.items():
        for position, line in enumerate(lines):
            communicator, names, _ = line.split(" ", 2)
            for name in names.split(","):
                graph.add(_Part(communicator, name), _Boundary(process, position))
                graph.add(_Boundary(process, position + 1), _Part(communicator, name))
    try:
        graph.prepare()
    except CycleError as error:
        return _describe([node for node in error.args[1][1:] if isinstance(node, _Boundary)], logs)
    return None


def _describe(cycle: Sequence[_Boundary], logs: Mapping[str, Sequence[str]]) -> str:
    steps = []
    for process, boundaries in groupby(cycle, key=lambda boundary: boundary.process):
        positions = [boundary.position for boundary in boundaries]
        first = _summarize(logs[process][positions[0] - 1])
        last = _summarize(logs[process][positions[-1]])
        steps.append(f"process {process} launches {first} before {last}")
    return "; ".join(steps)


def _summarize(line: str) -> str:
    communicator, names, label = line.split(" ", 2)
    return f"{names} of {communicator} ({label})"
