"""Tests of the parts of PyTorch's real NCCL2 backend, and of its Flight Recorder, that work without a GPU."""

import json
import subprocess
import sys
import unittest
from pathlib import Path

import torch

BOOT = Path(__file__).parents[2] / "boot"

SCRIPT = """
import json, os, sys
from datetime import timedelta
import torch
import torch.distributed as dist
from muster._reduction import nccl
sys.path.append(sys.argv[1])
from _muster_startup import watchdog

real = nccl.create_backend(torch.device("cuda", 2), dist.HashStore(), 0, 2, timedelta(days=1), nccl.MAX_CHANNELS)
report = {"device": str(real.bound_device_id), "timeouts": [real.options._timeout.total_seconds()]}
real.set_timeout(timedelta(seconds=1000))
report["timeouts"].append(real.options._timeout.total_seconds())

# The recorder files this backend's collective under the real one's name, and never sees it complete.
class Stuck(torch._C._distributed_c10d.Backend):
    def getBackendName(self):
        return real.name()

    name = getBackendName

    def allreduce(self, tensors, options):
        report["pending"] = watchdog.pending_collective(is_in_collective=False)
        print(json.dumps(report), flush=True)
        # The real backend's destructor needs a GPU.
        os._exit(0)

stuck = Stuck(0, 1)
dist.Backend.register_backend("stuck", lambda *_: stuck, devices=["cpu"])
dist.init_process_group("stuck", store=dist.HashStore(), rank=0, world_size=1)
dist.all_reduce(torch.ones(3))
"""


@unittest.skipIf(torch.__version__ < "2.16", "this PyTorch has the old NCCL backend")
class RealNccl2Test(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.report = json.loads(subprocess.check_output([sys.executable, "-c", SCRIPT, BOOT], timeout=120))

    def test_backend_is_bound_to_the_given_gpu(self) -> None:
        self.assertEqual(self.report["device"], "cuda:2")

    def test_timeout_for_connecting_can_be_raised(self) -> None:
        self.assertEqual(self.report["timeouts"], [120, 1000])

    def test_hang_probe_finds_a_pending_collective(self) -> None:
        expected = {"operation": "all_reduce(float[3])", "group": "0", "may_be_async": False}
        self.assertEqual(self.report["pending"], expected)
