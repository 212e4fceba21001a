"""Counts the traffic between machines from the schedule that the programs follow."""

import itertools
from collections import Counter
from collections.abc import Sequence

from muster._host.tree import Node, children
from muster._reduction.schedule import Holdings, plan_stages


def busiest_machine(holdings: Holdings, machines: Sequence[str]) -> float:
    """Return the most gradients that any machine sends or receives in a step."""
    sent: Counter[str] = Counter()
    received: Counter[str] = Counter()
    for rank, machine in enumerate(machines):
        for stage in plan_stages(holdings, machines, rank):
            for peer, nodes in stage.sources.items():
                if machines[peer] != machine:
                    # The sums travel to this rank, and the mean travels back.
                    sent[machines[peer]] += len(stage.own) * len(nodes)
                    received[machine] += len(stage.own) * len(nodes)
                    sent[machine] += len(stage.own)
                    received[machines[peer]] += len(stage.own)
    return max([*sent.values(), *received.values()]) / len(machines)


def cover_all(counts: Sequence[int]) -> Holdings:
    """Return the sums that ranks form from these numbers of consecutive shards."""
    bounds = [0, *itertools.accumulate(counts)]
    return [cover((0, bounds[-1]), start, end) for start, end in itertools.pairwise(bounds)]


def cover(node: Node, start: int, end: int) -> list[Node]:
    """Return the largest subtrees of ``node`` within a range of shards."""
    if node[1] <= start or end <= node[0]:
        return []
    if start <= node[0] and node[1] <= end:
        return [node]
    return [subtree for child in children(node) for subtree in cover(child, start, end)]
