"""Decides which rank adds which range of which partial sums. Every addition is one of the fixed tree.

A bucket has one slice per rank. In the first stage, the ranks of a machine divide the slices among themselves, and
add the subtrees that the machine holds completely. In the second, the owner of each slice adds the rest of the tree.
A rank's peers depend only on the machines, and not on who holds which sums.
"""

from collections.abc import Sequence
from typing import NamedTuple

from muster._host.tree import Node, children

# The tree nodes whose sums each rank holds.
Holdings = Sequence[Sequence[Node]]


class Stage(NamedTuple):
    """One rank's part in a reduce-scatter. Ranges count slices, and the rank may be its own target and source."""

    # The range of this rank's sums that it sends to each rank.
    targets: dict[int, range]
    # The range that this rank adds, the nodes that it receives from each rank, and the nodes that result.
    own: range
    sources: dict[int, Sequence[Node]]
    results: Sequence[Node]
    # A rank sends one node per round. All ranks have the same number of rounds.
    num_rounds: int


def plan_stages(holdings: Holdings, machines: Sequence[str], rank: int) -> list[Stage]:
    """Return the stages of a rank, given the machine of each rank. The last stage results in the root."""
    size = len(machines)
    root = (0, max(end for nodes in holdings for _, end in nodes))
    num_rounds = max(map(len, holdings))
    members = _members(machines)
    if len(members) in (1, size):
        slices = {peer: range(peer, peer + 1) for peer in range(size)}
        return [Stage(slices, slices[rank], dict(enumerate(holdings)), [root], num_rounds)]

    parts = _parts(machines)
    subtrees: dict[str, list[Node]] = {machine: [] for machine in members}
    locations = {node: machine for machine, nodes in zip(machines, holdings, strict=True) for node in nodes}
    for node, machine in _complete_subtrees(root, locations):
        subtrees[machine].append(node)
    neighbors = members[machines[rank]]
    within = Stage(
        targets={peer: parts[peer] for peer in neighbors},
        own=parts[rank],
        sources={peer: holdings[peer] for peer in neighbors},
        results=subtrees[machines[rank]],
        num_rounds=num_rounds,
    )
    owners = slice_owners(machines)
    own = owners.index(rank)
    between = Stage(
        targets={owners[index]: range(index, index + 1) for index in parts[rank]},
        own=range(own, own + 1),
        sources={peer: subtrees[machines[peer]] for peer, part in parts.items() if own in part},
        results=[root],
        num_rounds=max(map(len, subtrees.values())),
    )
    return [within, between]


def slice_owners(machines: Sequence[str]) -> list[int]:
    """Return the rank that completes each slice."""
    parts = _parts(machines)
    # On machines of equal size, this order puts each rank's slice inside its part.
    return sorted(parts, key=lambda peer: parts[peer].start + parts[peer].stop)


def plan_additions(nodes: Sequence[Node], results: Sequence[Node]) -> list[tuple[slice, slice]]:
    """Return the operations ``rows[left] += rows[right]`` for a matrix with one row for each of the sorted ``nodes``.

    They leave each result in the row of its first node. A tree level takes one operation if its rows are evenly spaced.
    """
    rows = {node: row for row, node in enumerate(nodes)}
    # The left rows, by the height of the sum and the distance to the right row.
    levels: dict[tuple[int, int], list[int]] = {}

    def visit(node: Node) -> tuple[int, int]:
        """Return the row and the height of a node."""
        if node in rows:
            return rows[node], 0
        (left, left_height), (right, right_height) = map(visit, children(node))
        height = 1 + max(left_height, right_height)
        levels.setdefault((height, right - left), []).append(left)
        return left, height

    for node in results:
        visit(node)
    return [
        (run, slice(run.start + distance, run.stop + distance, run.step))
        for (_, distance), lefts in sorted(levels.items())
        for run in _evenly_spaced(lefts)
    ]


def _members(machines: Sequence[str]) -> dict[str, list[int]]:
    members: dict[str, list[int]] = {}
    for peer, machine in enumerate(machines):
        members.setdefault(machine, []).append(peer)
    return members


def _parts(machines: Sequence[str]) -> dict[int, range]:
    """Return the slices that each rank adds for its machine."""
    size = len(machines)
    return {
        peer: range(size * index // len(peers), size * (index + 1) // len(peers))
        for peers in _members(machines).values()
        for index, peer in enumerate(peers)
    }


def _complete_subtrees(node: Node, locations: dict[Node, str]) -> list[tuple[Node, str]]:
    """Return the largest subtrees of ``node`` whose sums are all on one machine, each with that machine."""
    if node in locations:
        return [(node, locations[node])]
    subtrees = [subtree for child in children(node) for subtree in _complete_subtrees(child, locations)]
    machines = {machine for _, machine in subtrees}
    return [(node, machines.pop())] if len(machines) == 1 else subtrees


def _evenly_spaced(rows: Sequence[int]) -> list[slice]:
    """Return slices that together select the ascending ``rows``."""
    runs: list[slice] = []
    for row in rows:
        if runs:
            run = runs[-1]
            last = run.stop - 1
            if last == run.start or row - last == run.step:
                runs[-1] = slice(run.start, row + 1, row - last)
                continue
        runs.append(slice(row, row + 1, 1))
    return runs
