"""Failures, stops and drains of replica groups. ``GROUP_SEEDS`` sets the number of random failures."""

import os
import random
import signal
from collections import Counter

import pytest
from faults import KINDS, POINTS, Faults
from group_support import ROOT, JobCluster, group_python
from local_cluster import SHORT_DETECT_MS
from sharded_case import ShardedCase, result, script

NUM_SEEDS = int(os.environ.get("GROUP_SEEDS", 5))


class FailureTest(ShardedCase):
    def test_kills_at_each_point_cost_no_step(self):
        faults = Faults(folder := self.folder())
        # The first kill leaves one group, which has only its shadow copies until the other returns.
        faults.arm("kill program", "backward", position=1, step=1)
        faults.arm("kill rank", "clip", position=0, step=2)
        faults.arm("kill program", "updated", position=1, step=4)
        output = self.run_groups(folder, groups=2, script=script(folder, steps=6))
        self.assertEqual(len(faults.victims()), 3)
        self.assertNotIn("falling back", output)
        self.assert_undisturbed_result(folder)

    @pytest.mark.full
    def test_exception_saves_a_checkpoint_and_fails_the_job(self):
        faults = Faults(folder := self.folder())
        faults.arm("raise error", "backward", position=1, step=3)
        output = self.run_groups(folder, script=script(folder, steps=6), code=1)
        self.assertIn("ValueError: a planted error", output)
        self.assertRegex(output, r"job failed at step 4: rank 1 ")
        self.assertIn("muster replay job --step 4", output)
        self.run_groups(folder, script=script(folder, steps=6))
        self.assert_undisturbed_result(folder)

    @pytest.mark.full
    def test_hung_member_restarts_its_group_after_the_timeout(self):
        faults = Faults(folder := self.folder())
        # The other member then waits in a message of Muster's, not in one of the program's collectives.
        faults.arm("hang program", "updated", position=1, step=1)
        self.run_groups(folder, script=script(folder, steps=3), GROUP_TIMEOUT_S="15")
        self.assertEqual(len(faults.victims()), 1)
        self.assert_undisturbed_result(folder)

    @pytest.mark.full
    def test_lone_group_without_shadows_falls_back_to_its_checkpoint(self):
        faults = Faults(folder := self.folder())
        reference = self.folder()
        faults.arm("kill program", "forward", position=0, step=5)
        output = self.run_groups(folder, "--no-shadows", "--checkpoint-every=3", script=script(folder, steps=6))
        self.assertIn("falling back", output)
        self.assertIn(4, faults.recomputed_steps())
        self.run_groups(reference, script=script(reference, steps=6))
        self.assertEqual(result(folder), result(reference))

    @pytest.mark.full
    def test_interrupted_job_resumes_on_more_groups(self):
        faults = Faults(folder := self.folder())
        launcher = self.start_groups(folder, script=script(folder))
        launcher.wait_until(lambda: faults.has_recovered(2))
        launcher.process.send_signal(signal.SIGINT)
        self.assertEqual(launcher.wait(), 130, launcher.read())
        (folder / "stop").touch()
        self.run_groups(folder, groups=2, script=script(folder))
        self.assert_undisturbed_result(folder)

    @pytest.mark.full
    def test_drain_drops_a_whole_group_and_moves_the_last_one(self):
        faults = Faults(folder := self.folder())
        cluster = JobCluster(self, folder)
        (folder / "slow").touch()
        for name in ("a", "b"):
            cluster.add_worker(name, devices=2)
        cluster.submit([group_python(), *script(folder)], groups=2, size=2)
        cluster.wait_until(lambda: faults.has_recovered(4))
        cluster.run("drain", "a")
        cluster.wait_until(lambda: faults.has_recovered(2))
        _, _, member = faults.trace()[-1]
        cluster.add_worker("c", devices=2)
        cluster.run("drain", "b")
        cluster.wait_until(lambda: faults.has_recovered(2, victim=member))
        self.finish(cluster)
        self.assert_undisturbed_result(folder)

    @pytest.mark.full
    def test_example_trains_and_exports(self):
        example = [ROOT / "examples/pytorch/llama.py", "--steps=3", "--tensor-parallel=2"]
        self.run_groups(folder := self.folder(), script=example)
        self.assertGreater((folder / "llama.safetensors").stat().st_size, 500_000)


class RandomFailureTest(ShardedCase):
    """One job takes one failure per seed, and recovers fully before the next. Each group spans two workers."""

    def check(self, layout, groups, size, num_seeds):
        faults = Faults(folder := self.folder())
        cluster = JobCluster(self, folder, detect_ms=SHORT_DETECT_MS)
        for number in range(2 * groups):
            cluster.add_worker(f"w{number}", devices=size // 2)
        cluster.submit([group_python(), *script(folder, layout)], groups, size)
        cluster.wait_until(lambda: faults.has_recovered(groups * size))
        points = POINTS[:-1] if layout == "pipeline" else POINTS
        kinds = Counter()
        for seed in range(num_seeds):
            generator = random.Random(f"{layout} {groups} {seed}")
            (kind,) = generator.choices(KINDS, weights=[3, 3, 2, 1, 1])
            # A delay moves the failure into a collective, or into Muster's own work.
            delay_s = generator.choice([0, generator.uniform(0, 0.1)])
            faults.arm(kind, generator.choice(points), generator.randrange(size), delay_s)
            self.recover(cluster, faults, seed, groups, size)
            kinds[kind] += 1
        self.finish(cluster)
        self.assert_undisturbed_result(folder, layout, size)
        digest, summary = result(folder)
        print(f"{layout}, {groups} x {size}: {dict(kinds)}; {digest} after {summary.split()[0]} steps", flush=True)

    def recover(self, cluster, faults, seed, groups, size):
        cluster.wait_until(lambda: len(faults.victims()) > seed)
        victim = faults.victims()[seed]

        def has_recovered():
            for name, worker in cluster.workers.items():
                if worker.poll() is not None:
                    cluster.add_worker(name, devices=size // 2)
            return faults.has_recovered(groups * size, victim)

        if groups > 1:
            (cluster.folder / "slow").touch()
        cluster.wait_until(has_recovered)
        (cluster.folder / "slow").unlink(missing_ok=True)
        self.assertEqual(faults.recomputed_steps(), set(), f"seed {seed}")

    @pytest.mark.full
    def test_fsdp_on_one_group(self):
        self.check("fsdp", groups=1, size=2, num_seeds=NUM_SEEDS)

    @pytest.mark.full
    def test_fsdp_on_two_groups(self):
        self.check("fsdp", groups=2, size=2, num_seeds=NUM_SEEDS)

    @pytest.mark.full
    def test_tensor_parallelism_on_one_group(self):
        self.check("tensor", groups=1, size=4, num_seeds=NUM_SEEDS)

    @pytest.mark.full
    def test_tensor_parallelism_on_two_groups(self):
        self.check("tensor", groups=2, size=4, num_seeds=NUM_SEEDS)

    def test_pipeline(self):
        self.check("pipeline", groups=1, size=2, num_seeds=max(NUM_SEEDS // 5, 2))

    def test_experts(self):
        self.check("experts", groups=2, size=2, num_seeds=max(NUM_SEEDS // 5, 2))
