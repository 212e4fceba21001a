"""Built-in jobs on GPUs that fail while the job runs."""

import unittest

from local_cluster import wait_until
from machine import JOBS, Machine, Run, undisturbed


class FaultTest(unittest.TestCase):
    def test_ecc_error_removes_one_of_three_gpus(self):
        reference = undisturbed("mlp")
        # NVML reports the first kind. Only the rank's CUDA calls report the second.
        for fault in ("ecc", "unreported-ecc"):
            with self.subTest(fault), Machine(3) as machine:
                machine.start_coordinator(machine.path / "data", "--checkpoints=checkpoints")
                machine.start_worker("w", "--host=127.0.0.1", "--state=worker")
                machine.run("submit", JOBS / "mlp.toml")
                run = Run(machine.spawn("logs", "mlp", "--events", "--follow"))
                run.wait_for_step(3)
                self.assertEqual(run.of_kind("generation")[-1]["world_size"], 3)
                machine.inject(1, fault)

                self.assertEqual(run.finish().hashes(), reference.hashes())
                self.assertEqual(run.losses(), reference.losses())
                nodes = machine.run("nodes")
                print(nodes)
                self.assertRegex(nodes, r"w/cuda:1 \(GPU-\S*002\) is faulty: .*uncorrectable ECC error")
                self.assertEqual(nodes.count("is faulty"), 1)
                self.assertNotIn("vectors go through the host", machine.logs())

    def test_launch_failure_replaces_only_the_rank(self):
        reference = undisturbed("mlp")
        with Machine(2) as machine:
            run = machine.train("mlp", 2)
            run.wait_for_step(3)
            machine.inject(1, "launch")
            wait_until(run.world_changes, timeout_s=60)
            (machine.path / "1.launch").unlink()
            self.assertEqual(run.finish().hashes(), reference.hashes())
            print(run.world_changes())
            self.assertIn("unspecified launch failure", machine.logs())
            self.assertNotIn("faulty", machine.logs())

    def test_out_of_memory_fails_the_job_and_spares_the_gpu(self):
        undisturbed("mlp")
        with Machine(1) as machine:
            machine.inject(0, "oom")
            run = machine.train("mlp", 1).finish("failed", 300)
            print(run.events[-1])
            self.assertIn("the GPU is out of memory", run.events[-1]["reason"])
            self.assertNotIn("faulty", machine.logs())

    def test_job_continues_without_a_hung_gpu(self):
        reference = undisturbed("mlp")
        with Machine(2) as machine:
            # A hung rank is dropped after two timeouts of 600 times this.
            run = machine.train("mlp", 2, detect_ms=200)
            run.wait_for_step(3)
            machine.inject(1, "hang")
            self.assertEqual(run.finish(timeout_s=600).hashes(), reference.hashes())
            self.assertTrue(run.world_changes())
            print(run.world_changes())
