"""Limits one rank's work in the all-reduce of a Llama with 6.7 billion parameters."""

import unittest

import pytest
from counted_rank import count


class ScaleTest(unittest.TestCase):
    def check(self, counts, num_peers):
        self.assertLessEqual(counts["num_calls"], 500)
        self.assertLessEqual(counts["num_launches"], 6000)
        self.assertEqual((counts["num_empty_transfers"], counts["num_peers"]), (0, num_peers))

    def test_one_of_1024_ranks_connects_only_to_its_machine_and_its_rail(self):
        self.check(count(1024), num_peers=7 + 127)

    @pytest.mark.full
    def test_member_of_one_of_128_groups(self):
        self.check(count(1024, in_groups=True), num_peers=127)

    @pytest.mark.full
    def test_fast_reduction_connects_no_pairs(self):
        self.check(count(1024, is_fast=True), num_peers=0)
