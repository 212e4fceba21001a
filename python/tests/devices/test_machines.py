"""Failures on several simulated machines. ``KILL_SEEDS``, such as ``0:100``, selects the random kills."""

import random
from itertools import groupby

import pytest
from device_case import DEVICE, SHARDED, DeviceCase, lines
from gpu_case import kill
from kills import seeds
from test_kills import POINTS

NUM_STEPS = 6
LAYOUTS = [[2, 2], [2, 1, 1], [1, 2, 1], [3, 1], [1, 3]]
VICTIMS = {
    "program": {},
    "rank": {"whole_rank": True},
    "machine's ranks": {"whole_machine": True, "with_launcher": False},
    "machine": {"whole_machine": True, "with_launcher": True},
}
# The first kill may leave a single rank, which runs no collective.
LATER_POINTS = [point for point in POINTS if point != "collective"]
OPTIONS = ["--detect-ms", "3000"]


@pytest.mark.full
class MachineTest(DeviceCase):
    def assert_trained_on_device(self, outcome):
        self.assert_result(outcome, steps=NUM_STEPS)
        self.assertNotIn("copied to the host", outcome.output)
        for step in lines(outcome, "step"):
            self.assertEqual(len(list(groupby(step["machines"]))), len(set(step["machines"])), step)

    def test_random_kills_give_the_hashes_of_the_host_copy(self):
        hashes = self.state_hashes(self.train(1, ["--state-location", "host"], steps=NUM_STEPS))
        for seed in seeds(1):
            generator = random.Random(seed)
            layout = generator.choice(LAYOUTS)
            victims = generator.choices(list(VICTIMS), k=2)
            points = generator.choice(["between stages", generator.choice(POINTS)]), generator.choice(LATER_POINTS)
            steps = generator.randint(2, 3), generator.randint(4, 5)
            plan = list(zip(victims, points, steps, strict=True))
            with self.subTest(seed=seed, layout=layout, plan=plan):
                kills = [kill(point, step, **VICTIMS[victim]) for victim, point, step in plan]
                outcome = self.train(layout, DEVICE + OPTIONS, kills, steps=NUM_STEPS)
                self.assertEqual(outcome.num_kills, 2, outcome.output)
                self.assertTrue(any(step["second_stages"] for step in lines(outcome, "step")), outcome.output)
                self.assert_trained_on_device(outcome)
                self.assertEqual(self.state_hashes(outcome), hashes)
                print(f"seed {seed}, ranks {layout}, kills {plan}: {hashes}", flush=True)

    def assert_bad_machine_is_dropped(self, layout, options, bad_machine, remaining):
        outcome = self.train(layout, options + OPTIONS, steps=NUM_STEPS, bad_machine=bad_machine)
        self.assert_trained_on_device(outcome)
        self.assertIn("works only without the machine of rank", outcome.output)
        self.assertNotRegex(outcome.output, "falling back|joined")
        later = [step["machines"] for step in lines(outcome, "step") if step["step"] > 2]
        self.assertEqual(later, [remaining] * len(remaining) * (NUM_STEPS - 2), outcome.output)

    def test_bad_link_drops_its_machine(self):
        self.assert_bad_machine_is_dropped([2, 1, 1], DEVICE, "127.0.0.1", remaining=["127.0.0.2", "127.0.0.3"])

    def test_machine_with_a_bad_link_hands_over_its_optimizer_state(self):
        self.assert_bad_machine_is_dropped([1, 1, 2], SHARDED, "127.0.0.3", remaining=["127.0.0.1", "127.0.0.2"])
