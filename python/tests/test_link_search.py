"""Tests of the search for a machine with a bad link."""

import itertools
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import torch
import torch.distributed as dist
from muster._reduction.group import Group, GroupError
from muster._reduction.link_search import LinkSearch, find_bad_machine

MACHINES = "abcdefgh"
TIMEOUT_S = 60


def search(bad_links):
    return find_bad_machine(MACHINES, lambda machines: not any(map(machines.issuperset, bad_links)))


class FindBadMachineTest(unittest.TestCase):
    def test_machine_that_misses_several_peers_is_found(self):
        for bad, count in itertools.product(MACHINES, range(2, len(MACHINES))):
            for peers in itertools.combinations(set(MACHINES) - {bad}, count):
                self.assertEqual(search([bad + peer for peer in peers]), bad)

    def test_machine_that_fails_alone_is_found(self):
        self.assertEqual([search([bad]) for bad in MACHINES], list(MACHINES))

    def test_single_link_costs_its_later_end(self):
        for link in itertools.combinations(MACHINES, 2):
            self.assertEqual(search([link]), link[1])

    def test_no_machine_is_blamed_unless_its_removal_is_the_cure(self):
        for bad_links in ([], ["ab", "cd"], list(itertools.combinations(MACHINES, 2))):
            self.assertIsNone(search(bad_links))
        self.assertIsNone(find_bad_machine("a", lambda _: False))


class LinkSearchTest(unittest.TestCase):
    """The ranks are threads, and their groups use gloo."""

    def start(self, num_started, size):
        self.store = dist.TCPStore("127.0.0.1", 0, is_master=True)
        pool = ThreadPoolExecutor(size)
        self.addCleanup(pool.shutdown)
        for rank in range(num_started):
            own = LinkSearch(torch.device("cpu"), 1, f"127.0.0.1:{self.store.port}", f"127.0.0.{rank + 1}")
            self.addCleanup(own.abort)
            yield own, pool.submit(own.run, rank, size)

    def test_ranks_agree_although_only_a_healthy_one_sees_errors(self):
        def synchronize(group):
            if group.rank == 0 and "127.0.0.2" in group.machines:
                raise RuntimeError("the link is broken")

        with mock.patch.object(Group, "synchronize", synchronize):
            ranks = list(self.start(num_started=3, size=3))
            self.assertEqual([result.result(TIMEOUT_S) for _, result in ranks], [[1]] * 3)

    def test_abort_ends_the_wait_for_a_lost_rank(self):
        ((own, result),) = self.start(num_started=1, size=2)
        self.store.wait(["host/0"])
        own.abort()
        self.assertRaises(GroupError, result.result, TIMEOUT_S)
