"""Step digests, and the audit of programs."""

import random
import re
from pathlib import Path

import pytest
from audit_case import AUDIT, DEVICE, HOST, SHARDED, AuditCase, events, results

ADAPTERS = Path(__file__).resolve().parents[1] / "adapters"
TIMING = re.compile(r'(time|per_second)": [\d.e-]+')
EVERY_STEP = "--set=train.audit_every=1"


class LoopTest(AuditCase):
    def assert_healthy(self, num_ranks, *options, fault="", **variables):
        with self.subTest(num_ranks=num_ranks, options=options, fault=fault, **variables):
            launcher = self.train(num_ranks, *options, FAULT=fault, **variables)
            self.assertEqual(events(launcher, "distrusted"), [])
            self.assertEqual(bool(launcher.read("victim-4")), "kill" in fault)
            self.assertEqual(results(launcher), self.reference(**variables))

    def test_each_step_has_its_own_digests(self):
        steps, _ = self.reference()
        self.assertEqual(len({digest for step in steps for digest in step[-2:]}), 16)

    @pytest.mark.full
    def test_one_flipped_bit_changes_only_the_digest_of_the_gradient(self):
        for location in HOST, DEVICE:
            runs = [self.train(1, location, shards=1, FAULT=fault) for fault in ("", "8 0 0 once")]
            (*before, last), (*flipped_before, flipped) = (results(run)[0] for run in runs)
            self.assertEqual(before, flipped_before)
            self.assertEqual([a == b for a, b in zip(last, flipped, strict=True)], [True, True, True, False, True])

    @pytest.mark.full
    def test_audits_change_no_result(self):
        self.assert_healthy(2, AUDIT, HOST, DATA="stream")
        self.assert_healthy(2, EVERY_STEP, SHARDED, DATA="iterable")
        self.assert_healthy(1, EVERY_STEP, HOST)
        self.assert_healthy(2, AUDIT, DEVICE, DTYPE="bfloat16", DATA="loader")

    @pytest.mark.full
    def test_kill_during_an_audit_accuses_nobody(self):
        for location in HOST, DEVICE:
            self.assert_healthy(3, AUDIT, location, fault="4 3 0 kill")

    @pytest.mark.full
    def test_twenty_corrupting_ranks_are_excluded(self):
        draw = random.Random(0)
        for location in SHARDED, HOST, DEVICE, HOST, DEVICE:
            faults = [
                f"{step} {draw.randrange(2)} {draw.randrange(32 * 8 * 301)} {draw.choice(['once', 'lasting'])}"
                for step in (2, 4, 6, 8)
            ]
            with self.subTest(location=location, faults=faults):
                self.assert_excluded(6, location, faults=faults)

    @pytest.mark.full
    def test_job_fails_without_a_majority(self):
        for num_ranks, fault in (1, "2 0 0 once"), (2, "2 0 0 lasting"), (3, "0 0 0 noise"):
            launcher = self.train(num_ranks, AUDIT, code=1, FAULT=fault)
            self.assertEqual(events(launcher, "distrusted"), [])
            self.assertRegex(events(launcher, "finished")[0]["reason"], "step 2 was not applied.*muster check")


@pytest.mark.full
class GroupTest(AuditCase):
    modules = ("torch.distributed.fsdp",)

    def test_groups_and_audits_change_no_result_despite_a_kill(self):
        expected = results(self.train(2, "--group-size=2"))
        launcher = self.train(4, "--group-size=2", AUDIT, FAULT="4 4 0 kill")
        self.assertTrue(launcher.read("victim-4"), "no process was killed")
        self.assertEqual(results(launcher), expected)

    def test_size_of_an_elastic_group_changes_no_result(self):
        expected = results(self.train(3, "--group-size=3", "--elastic-group"))
        self.assertEqual(results(self.train(2, "--group-size=2", "--elastic-group", AUDIT)), expected)

    def test_corrupting_group_is_named_after_a_checkpoint(self):
        launcher = self.train(4, "--group-size=2", AUDIT, code=1, FAULT="4 1 0 once")
        group = int(launcher.read("victim-4")) // 2
        self.assertIn(f"step 4 was not applied: replica group {group} ", events(launcher, "finished")[0]["reason"])
        self.assertEqual(events(launcher, "checkpoint")[-1]["step"], 3)


@pytest.mark.full
class AdapterTest(AuditCase):
    modules = ("transformers.trainer", "lightning")

    def assert_unchanged(self, name, *arguments, shards=2):
        script = str(ADAPTERS / f"{name}_script.py"), *arguments
        plain = self.train(1, shards=shards, script=script)
        audited = self.train(2, EVERY_STEP, shards=shards, script=script)
        self.assertEqual(events(audited, "distrusted"), [])
        self.assertEqual(results(audited), results(plain))
        self.assertTrue(plain.read("result.json"), plain.read())
        self.assertEqual(*(TIMING.sub("", run.read("result.json")) for run in (audited, plain)))

    def test_transformers(self):
        self.assert_unchanged("transformers", '{"dropout": 0.1}')

    def test_lightning(self):
        self.assert_unchanged("lightning", shards=4)

    def test_accelerate(self):
        self.assert_unchanged("accelerate", shards=3)

    def test_trl(self):
        self.assert_unchanged("trl", '{"with": []}')

    def test_grpo(self):
        self.assert_unchanged("grpo", '{"with": []}')
