"""Finds the machine with a bad link, by forming process groups on subsets of the machines.

Errors do not identify that machine: its healthy peers see them too, and the first error aborts all other ranks.
"""

import threading
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache

import torch
import torch.distributed as dist

from muster._host.polling import backing_off
from muster._reduction import nccl
from muster._reduction.group import Group, GroupError, gather_hosts, open_store

_POLL_INTERVAL_S = 0.05
# A communicator that is still connecting is aborted only when that call times out.
_ABORT_TIMEOUT_S = 120.0
# The size of a trial's messages. They span many packets, because a bad link may still deliver small ones.
_NUM_VALUES = 1 << 14
# A larger trial could not connect all pairs in time. The schedule's links still join all pairs of machines.
_MAX_ALL_PAIRS = 128


def find_bad_machine(machines: Sequence[str], works: Callable[[frozenset[str]], bool]) -> str | None:
    """Return a machine such that a group ``works`` without it, but not with it. Later machines are preferred."""
    works = cache(works)
    everyone = frozenset(machines)
    if len(machines) < 2 or works(everyone):
        return None

    def first_failing(*others: str) -> str:
        """Return the last machine of the shortest prefix that fails together with ``others``."""
        ends = range(1, len(machines))
        return machines[bisect_left(ends, True, key=lambda end: not works(frozenset([*machines[:end], *others])))]

    one_end = first_failing()
    if works(everyone - {one_end}):
        return one_end
    other_end = first_failing(one_end)
    return other_end if works(everyone - {other_end}) else None


class LinkSearch:
    """One rank's part in the search. All ranks see the outcome of every trial, and so reach the same result."""

    def __init__(self, device: torch.device, generation: int, store: str, host: str) -> None:
        self.generation = generation
        self._device = device
        self._address = store
        self._host = host
        self._num_trials = 0
        self._result: list[int] | GroupError = GroupError("it was aborted")
        self._has_ended = threading.Event()

    def run(self, rank: int, size: int) -> list[int]:
        """Return the ranks of the machine with a bad link, or none if no single machine is the cause."""
        # Nothing can interrupt a request to the store, so the search runs in a thread that can be abandoned.
        threading.Thread(target=self._search, args=(rank, size), name="muster-search", daemon=True).start()
        self._has_ended.wait()
        if isinstance(result := self._result, GroupError):
            raise result
        return result

    def abort(self) -> None:
        """End the search. Any thread may call this."""
        self._has_ended.set()

    def _search(self, rank: int, size: int) -> None:
        try:
            store = open_store(self._address)
            hosts = gather_hosts(store, self._host, rank, size)

            def works(machines: frozenset[str]) -> bool:
                has_passed = self._run_trial(store, rank, [peer for peer, host in enumerate(hosts) if host in machines])
                # No rank may start the next group while another is still freeing this one.
                nccl.wait_for_aborts(extra_s=_ABORT_TIMEOUT_S)
                self._count(store, f"freed/{self._num_trials}", [1], size)
                return has_passed

            # If either end of a link could be dropped, this order keeps the one with more ranks.
            bad = find_bad_machine([host for host, _ in Counter(hosts).most_common()], works)
            self._result = [peer for peer, host in enumerate(hosts) if host == bad]
        except (GroupError, RuntimeError) as error:
            self._result = GroupError(str(error).partition("\n")[0])
        finally:
            self._has_ended.set()

    def _run_trial(self, store: "dist.Store", rank: int, members: list[int]) -> bool:
        """Return whether ``members`` can form a group and exchange data."""
        self._num_trials += 1
        key = f"trial/{self._num_trials}"
        size = len(members)
        # Each member adds 1 to a counter if it succeeds, and more than all successes together if it fails.
        votes: list[int] = []

        def connect(group: Group) -> None:
            try:
                group.connect(self._address, self._host, prefix=key, num_values=_NUM_VALUES)
                votes.append(1)
            except GroupError:
                votes.append(size + 1)

        group = None
        has_all_pairs = size <= _MAX_ALL_PAIRS
        if rank in members:
            group = Group(self._device, self.generation, members.index(rank), size, needs_all_peers=has_all_pairs)
            threading.Thread(target=connect, args=(group,), name="muster-trial", daemon=True).start()
        try:
            return self._count(store, key, votes, size) == size
        finally:
            if group is not None:
                group.abort()

    def _count(self, store: "dist.Store", key: str, votes: list[int], minimum: int) -> int:
        """Add ``votes`` to a shared counter as they arrive, and return its value once it has reached ``minimum``."""
        pauses = backing_off(_POLL_INTERVAL_S)
        while not self._has_ended.wait(next(pauses)):
            if (total := store.add(key, votes.pop() if votes else 0)) >= minimum:
                return total
        raise GroupError("it was aborted")
