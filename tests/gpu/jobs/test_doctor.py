"""The self-checks of `muster doctor`."""

import unittest

from machine import Machine


class DoctorTest(unittest.TestCase):
    def test_operations_and_kernels_match_the_host(self):
        with Machine(1) as machine:
            output = machine.run("doctor", "--compute")
        print(output)
        for kernel in ("adamw update", "rmsprop update", "rmsprop update with momentum", "lion update", "hash"):
            self.assertIn(f"{kernel}: bitwise identical to the host", output)

    def test_nccl_reduces_and_survives_a_killed_rank(self):
        with Machine(2) as machine:
            output = machine.run("doctor", "--nccl", "2")
        print(output)
        self.assertIn("NCCL 22805", output)
