"""Built-in jobs on GPUs: identical results for any number of ranks, and losses that follow the CPU's."""

import unittest

from local_cluster import wait_until
from machine import TIMEOUT_S, Machine, undisturbed

# Sums in another order differ by about 1e-7 per operation, and training amplifies that over its few dozen steps.
TOLERANCE = 1e-4


class TrainingTest(unittest.TestCase):
    def assert_close(self, run, reference):
        pairs = zip(run.losses() + run.gradient_norms(), reference.losses() + reference.gradient_norms(), strict=True)
        difference = max(abs(value / expected - 1) for value, expected in pairs)
        print(f"loss {run.losses()[0]:.4f} to {run.losses()[-1]:.4f}, largest relative difference {difference:.1e}")
        self.assertLess(difference, TOLERANCE)

    def assert_used_nccl(self, machine):
        self.assertIn("vectors go from device to device", machine.logs())
        self.assertNotIn("vectors go through the host", machine.logs())

    def check_job(self, job):
        reference = undisturbed(job)
        self.assert_close(reference, undisturbed(job, "workers.device=cpu"))
        with Machine(2) as machine:
            run = machine.train(job, 2).finish()
            self.assertEqual(run.hashes(), reference.hashes())
            self.assertEqual(run.gradient_norms(), reference.gradient_norms())
            self.assert_used_nccl(machine)
        with Machine(2) as machine:
            run = machine.train(job, 2)
            run.wait_for_step(3)
            run.kill_rank(0)
            self.assertEqual(run.finish().hashes(), reference.hashes())
            self.assertTrue(run.world_changes())
            self.assertEqual(run.losses(), reference.losses())
            # A rank that tunes for itself could choose a kernel that rounds differently.
            self.assertNotIn("Tuning", machine.logs())

    def test_mlp(self):
        self.check_job("mlp")

    def test_gpt(self):
        self.check_job("gpt")

    def test_rmsprop_and_lion_follow_the_cpu(self):
        for optimizer in ("rmsprop", "lion"):
            settings = f"optimizer.kind={optimizer}", "optimizer.learning_rate=0.001", "train.steps=10"
            self.assert_close(undisturbed("mlp", *settings), undisturbed("mlp", *settings, "workers.device=cpu"))

    def test_fast_reduction_follows_the_canonical_one_through_a_kill(self):
        reference = undisturbed("mlp")
        with Machine(3) as machine:
            run = machine.train("mlp", 3, "train.reduction=fast")
            run.wait_for_step(3)
            run.kill_rank(1)
            self.assert_close(run.finish(), reference)
            self.assertTrue(run.world_changes())
            self.assert_used_nccl(machine)

    def test_partitioned_model_gives_the_same_result(self):
        reference = undisturbed("mlp")
        for partition in ("segments", "stages"):
            with self.subTest(partition), Machine(2) as machine:
                run = machine.train("mlp", 2, f"workers.partition={partition}")
                self.assertEqual(run.finish().hashes(), reference.hashes())

    def test_later_ranks_compile_no_model_kernels(self):
        reference = undisturbed("mlp")
        # The loss's kernels cannot be compiled without the math library.
        with Machine(1, CUDA_PATH="/nonexistent") as machine:
            self.assertEqual(machine.train("mlp", 1).finish().hashes(), reference.hashes())

    def test_planted_missing_stream_wait_changes_the_result(self):
        reference = undisturbed("mlp")
        with Machine(2, STANDIN_SKIP_WAITS="1") as machine:
            run = machine.train("mlp", 2)

            def has_diverged():
                losses = run.losses()
                return losses != reference.losses()[: len(losses)]

            # A run that is only slow has fewer losses, which must not count as a difference.
            wait_until(lambda: has_diverged() or not run.reader.is_alive(), timeout_s=TIMEOUT_S)
            self.assertNotEqual(run.losses(), reference.losses())
