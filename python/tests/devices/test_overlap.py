"""Tests of all-reduces that start during the backward pass, with accumulation, host state and replica groups."""

import pytest
from device_case import DEVICE, DeviceCase, lines
from fsdp_case import in_groups, train

HOST = ["--state-location", "host"]
# Ranks on one machine would not overlap.
OVERLAP = {"MUSTER_OVERLAP": "on"}
NO_MASTER_WEIGHTS = ["--set", "train.master_weights=false"]
# The script changes no gradient in these steps of its cycle, and uses all of its layers.
PLAIN_STEPS = (2, 5, 9)


class OverlapTest(DeviceCase):
    def check(self, options, early, device="cpu", ranks="2:2", **settings):
        """Compare with one process, while the loop changes its gradients late in some steps."""
        outcome = self.train(ranks, options, variables=OVERLAP, device=device, late="cycle", **settings)
        self.assert_result(outcome, late="cycle", **settings)
        self.assertIn("communication cannot overlap", outcome.output)
        steps = [step for step in lines(outcome, "step") if step["step"] in PLAIN_STEPS]
        self.assertGreater(min(step[early] for step in steps), 0)

    def test_accumulation_on_the_device(self):
        self.check(DEVICE, "early_buckets", micro_batch_size=4)

    @pytest.mark.full
    def test_first_of_two_sums_is_sent_ahead(self):
        # The ranks hold the sums of shards 0 to 1 and 2, and of shards 3 and 4 to 5.
        self.check(DEVICE, "buckets_ahead")

    @pytest.mark.full
    def test_first_of_two_sums_is_sent_ahead_on_gpus(self):
        for settings in [{}, {"half": True}]:
            with self.subTest(**settings):
                self.check(DEVICE, "buckets_ahead", device="cuda", **settings)

    @pytest.mark.full
    def test_shards_may_get_more_micro_batches_after_the_vote_to_send_ahead(self):
        # The job resumes at the short third step, whose shards have one micro-batch. Those of the next have two.
        folder = self.folder()
        settings = {"micro_batch_size": 4, "has_short_batches": True}
        self.train("2:2", DEVICE, folder=folder, device="cpu", steps=2, **settings)
        outcome = self.train("2:2", DEVICE, folder=folder, device="cpu", **settings)
        self.assert_result(outcome, **settings)
        self.assertEqual({step["step"] for step in lines(outcome, "step") if step["buckets_ahead"]}, {6, 9, 12})

    def test_accumulation_with_host_state(self):
        self.check(HOST, "early_bytes", micro_batch_size=4)

    @pytest.mark.full
    def test_other_devices_dtypes_and_layouts(self):
        for options, early in [(DEVICE, "early_buckets"), (HOST, "early_bytes")]:
            for settings in [{}, {"half": True}, {"half": True, "micro_batch_size": 2, "channels_last": True}]:
                with self.subTest(options=options, **settings):
                    self.check(options, early, device="cuda", ranks="3:3", **settings)

    @pytest.mark.full
    def test_gradients_and_digests_without_master_weights_do_not_depend_on_the_layout(self):
        for micro_batch_size in (None, 4):
            digests = []
            for ranks, options in [("1:1", HOST), ("2:2", HOST), ("2:2", DEVICE), ("6:6", DEVICE)]:
                options = [*options, *NO_MASTER_WEIGHTS, "--json"]
                settings = {"width": 128, "half": "all", "late": "cycle", "micro_batch_size": micro_batch_size}
                outcome = self.train(ranks, options, variables=OVERLAP, device="cpu", **settings)
                digests.append([event["grad_digest"] for event in outcome.events("step")])
            self.assertEqual(len(digests[0]), 12)
            self.assertEqual(digests, digests[:1] * 4)

    @pytest.mark.full
    def test_kills_after_the_host_has_sent_parts(self):
        for whole_rank in (False, True):
            kills = [{"point": "backward", "step": 5, "only_first": False, "whole_rank": whole_rank}]
            outcome = self.train("2:6", HOST, kills, variables=OVERLAP, device="cpu")
            self.assertEqual(outcome.num_kills, 1, outcome.output)
            self.assertNotIn("falling back", outcome.output)
            self.assert_result(outcome)


class GroupOverlapTest(DeviceCase):
    def check(self, shards, **settings):
        options = in_groups(shards=shards)
        one, two = (train(options, ranks=ranks, layers=3, steps=6, **settings) for ranks in (2, 4))
        self.assertEqual(lines(two, "result"), 2 * lines(one, "result"), two.output)
        self.assertEqual(len(lines(one, "result")), 1)
        return two

    @pytest.mark.full
    def test_groups_overlap_and_repeat_after_a_late_change(self):
        outcome = self.check(shards=4, micro_batches=8, changes_gradient_in=4, device="cpu")
        # The first two steps show whether the memory suffices.
        early_buckets = [step["early_buckets"] for step in lines(outcome, "step")]
        self.assertEqual(early_buckets, [0, 0, 10, 10, 10, 0])
        self.assertIn("communication cannot overlap", outcome.output)

    @pytest.mark.full
    def test_uneven_groups_on_gpus(self):
        outcome = self.check(shards=3, micro_batches=3)
        self.assertEqual(lines(outcome, "step")[-1]["early_buckets"], 10)
        self.assertNotIn("cannot overlap", outcome.output)
