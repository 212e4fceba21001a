"""Kills programs that keep their state on a device. ``KILL_SEEDS``, such as ``0:100``, selects the random kills."""

import random
import re
from collections import Counter

import pytest
from device_case import DEVICE, SHARDED, DeviceCase, lines
from gpu_case import kill
from kills import seeds

POINTS = ["forward", "backward", "collective", "before reduce", "after reduce", "commit", "update", "after update"]
RARE_POINTS = ["evaluate", "before connect", "after connect", "after copy_to_host"]
SHARDED_POINTS = ["between optimizers", "before gather", "after gather", "after hold"]
# Whether a run reaches these depends on its ranks and on earlier failures.
UNCERTAIN_POINTS = ["collective", "after hold", *RARE_POINTS]
DEVICES = ["cuda"] + ["cpu"] * 2 + ["unshared"] * 7
OPTIONS = ["--detect-ms", "500"]


def random_kills(generator, points, count, has_peers):
    """A rank falls silent only while it is connected to a peer. Otherwise, detecting it takes minutes."""
    silent = [kill(generator.choice(POINTS), max(2, generator.randint(1, 4)), silent=True)]
    kills = silent if has_peers and generator.random() < 0.25 else []
    first_step = 6 if kills else 1
    while len(kills) < count:
        kind = generator.choice(["only_first", "whole_rank"])
        kills.append(kill(generator.choice(points), generator.randint(first_step, 10), **{kind: True}))
    return kills


class KillTest(DeviceCase):
    def assert_no_step_lost(self, outcome):
        self.assertNotIn("falling back", outcome.output)
        steps = Counter((step["pid"], step["step"]) for step in lines(outcome, "step"))
        self.assertEqual({step for _, step in steps}, set(range(1, 13)))
        self.assertEqual(set(steps.values()), {1})

    def require_kills(self, outcome, kills):
        """Fail if too few kills happened. Skip a plan that has only uncertain points, and reached none."""
        certain = [planned for planned in kills if planned["point"] not in UNCERTAIN_POINTS]
        self.assertGreaterEqual(outcome.num_kills, len(certain), outcome.output)
        if outcome.num_kills == 0:
            self.skipTest("the run reached none of this seed's kill points")

    def report(self, seed, nproc, outcome):
        done = re.findall(r"KILL \{'point': '(.*?)'(.*?'silent': True)?", outcome.output)
        print(
            f"seed {seed}, --nproc {nproc}:",
            [f"{point} (silent)" if silent else point for point, silent in done],
            flush=True,
        )

    def test_kills_in_and_after_a_collective_cost_no_step(self):
        kills = [kill("collective", 3), kill("commit", 7, whole_rank=True)]
        outcome = self.train("3:3", DEVICE + OPTIONS, kills)
        self.assertEqual(outcome.num_kills, 2)
        self.assert_result(outcome)
        self.assert_no_step_lost(outcome)

    @pytest.mark.full
    def test_kills_in_a_sharded_update_cost_no_step(self):
        kills = [kill("before gather", 3), kill("between optimizers", 8, only_first=True)]
        outcome = self.train("3:3", SHARDED + OPTIONS, kills)
        self.assertEqual(outcome.num_kills, 2)
        self.assert_result(outcome)
        self.assert_no_step_lost(outcome)

    @pytest.mark.full
    def test_silent_peer_costs_no_step(self):
        for device in ("cuda", "cpu"):
            outcome = self.train(3, DEVICE + OPTIONS, [kill("collective", 5, silent=True)], device=device)
            self.assertEqual(outcome.num_kills, 1)
            self.assert_result(outcome)
            self.assert_no_step_lost(outcome)

    @pytest.mark.full
    def test_network_error_and_endless_abort_cost_no_step_and_no_program(self):
        outcome = self.train("2:2", DEVICE, network_error_at=3)
        self.assertIn("NCCL reported COMM_ERROR on rank 1", outcome.output)
        self.assertNotIn("copied to the host", outcome.output)
        self.assertEqual(len({step["pid"] for step in lines(outcome, "step")}), 2)
        self.assert_result(outcome)
        self.assert_no_step_lost(outcome)

    @pytest.mark.full
    def test_nccl_call_that_no_abort_can_end_costs_no_step(self):
        # No rank could continue without its program, so each restarts that from a copy of the state.
        outcome = self.train("2:2", [*DEVICE, "--hang-timeout=1h"], blocked_call_at=3)
        self.assertEqual(outcome.output.count("an NCCL call did not end"), 2, outcome.output)
        self.assertNotIn("copied to the host", outcome.output)
        self.assert_result(outcome)
        self.assert_no_step_lost(outcome)

    @pytest.mark.full
    def test_random_kills(self):
        for seed in seeds(1):
            generator = random.Random(seed)
            for ranks in (1, 2, 3):
                kills = random_kills(generator, POINTS * 2 + RARE_POINTS, 3, ranks > 1)
                nproc = generator.choice([str(ranks), f"{ranks}:{ranks}"])
                with self.subTest(seed=seed, nproc=nproc, kills=kills):
                    outcome = self.train(nproc, DEVICE + OPTIONS, kills, device=generator.choice(DEVICES))
                    self.assert_result(outcome)
                    self.assertNotIn("copied to the host", outcome.output)
                    self.require_kills(outcome, kills)
                    self.report(seed, nproc, outcome)

    @pytest.mark.full
    def test_random_kill_of_one_rank_with_a_sharded_optimizer(self):
        for seed in seeds(1):
            generator = random.Random(seed)
            kills = random_kills(generator, POINTS + SHARDED_POINTS * 2 + RARE_POINTS, 1, True)
            nproc = generator.choice(["2", "3", "4", "3:3", "4:4"])
            with self.subTest(seed=seed, nproc=nproc, kills=kills):
                outcome = self.train(nproc, SHARDED + OPTIONS, kills, device=generator.choice(DEVICES))
                self.assert_result(outcome)
                self.assert_no_step_lost(outcome)
                self.require_kills(outcome, kills)
                self.report(seed, nproc, outcome)
