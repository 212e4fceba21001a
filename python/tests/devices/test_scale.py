"""Tests with tensors that have no values, such as the gradients of a Llama with 6.7 billion parameters."""

import os
import subprocess
import sys
import unittest

import pytest
from counted_rank import count
from device_case import lines
from gpu_case import GpuCase, write_script


class ScaleTest(unittest.TestCase):
    def check(self, counts, num_peers):
        self.assertLessEqual(counts["num_calls"], 500)
        self.assertLessEqual(counts["num_launches"], 6000)
        self.assertEqual((counts["num_empty_transfers"], counts["num_peers"]), (0, num_peers))

    @pytest.mark.full
    def test_one_of_1024_ranks_connects_only_to_its_machine_and_its_rail(self):
        self.check(count(1024), num_peers=7 + 127)

    @pytest.mark.full
    def test_member_of_one_of_128_groups(self):
        self.check(count(1024, in_groups=True), num_peers=127)

    @pytest.mark.full
    def test_fast_reduction_connects_no_pairs(self):
        self.check(count(1024, is_fast=True), num_peers=0)


class WithoutValuesTest(GpuCase):
    def test_large_tensors_are_counted_but_take_no_host_memory(self):
        source = """
            import resource
            torch.ones(10 << 30, device="cuda").mul_(2)
            host_gib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 20
            report("memory", gpu_gib=torch.cuda.max_memory_allocated() >> 30, host_gib=host_gib)
        """
        folder = self.folder()
        write_script(folder, source)
        variables = os.environ | {"STANDIN_MAX_COMPUTED_BYTES": "4096"}
        (memory,) = lines(
            subprocess.check_output([sys.executable, folder / "main.py"], env=variables, text=True), "memory"
        )
        self.assertEqual(memory["gpu_gib"], 40)
        self.assertLess(memory["host_gib"], 4)
