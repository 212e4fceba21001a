"""Tests that the time of asynchronous kernels counts for the code that launched them."""

import json
from pathlib import Path
from statistics import median

import pytest
from device_case import DEVICE, RUNNER, DeviceCase

LOOP = Path(__file__).with_name("throttled_loop.py")


@pytest.mark.full
class TimingTest(DeviceCase):
    def test_throttled_device_is_slow_to_compute_and_not_to_reduce(self):
        outcome = RUNNER.run(self.folder(), [LOOP], "2:2", ["--shards=2", "--json", *DEVICE])
        self.assertEqual(outcome.code, 0, outcome.output)
        steps = [json.loads(line) for line in outcome.output.splitlines() if '"event":"step"' in line]
        self.assertGreaterEqual(min(step["contribute_ms"] for step in steps), 199.9)
        self.assertLess(median(step["reduce_ms"] for step in steps), 200)
        for step in steps:
            self.assertLessEqual(step["contribute_ms"] + step["reduce_ms"] + step["update_ms"], step["wall_ms"])

    def test_bench_counts_kernels_for_the_part_that_launched_them(self):
        parts = RUNNER.bench(self.folder(), [LOOP], ["--nproc=2", "--shards=2", *DEVICE])["max_parts_ms"]
        # The device may be busy throughout a part, whose time then differs from the kernel's only by rounding.
        self.assertGreater(parts["compute"], 199.9)
        self.assertGreater(parts["update"], 49.9)
