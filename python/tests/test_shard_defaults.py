"""A job gets one shard for each rank of its first command, and keeps that number."""

import json
import re
import subprocess

import pytest
from everyday_case import KILL_IN_STEP_3, EverydayCase
from warm_python import warm_python

NOTE_SHARDS = 'if run.is_first and step.begins_epoch: note("shards", step.num_shards)'
FAIL_ONCE = 'if once("failed"): sys.exit(3)'
# This makes a `muster.Run` program look like a torchrun script.
MENTIONS_RANK = 'os.environ.get("RANK")'


class ShardsCase(EverydayCase):
    def write(self, **parts):
        super().write(outer=NOTE_SHARDS, **parts)

    def shards(self):
        (number,) = set(self.take("shards"))
        return int(number)


class LocalRunTest(ShardsCase):
    def test_plain_python_has_one_shard(self):
        self.write()
        subprocess.run([warm_python(), "train.py"], cwd=self.directory, env=self.environment, check=True)
        self.assertEqual(self.shards(), 1)

    @pytest.mark.full
    def test_job_keeps_the_maximum_of_its_range_on_fewer_and_more_ranks(self):
        self.write()
        self.start("--nproc=1:2", "--name=whole", EPOCHS="3")
        self.assertIn("global batch of 8 samples: 2 shards of 4", self.start("--nproc=1:2"))
        self.assertIn("global batch of 8 samples: 2 shards of 4", self.start("--nproc=1", EPOCHS="2"))
        self.assertIn("using only 2 of the 3 ranks", self.start("--nproc=3", EPOCHS="3"))
        self.assertEqual(self.shards(), 2)
        whole, *_, resumed = self.take("weights")
        self.assertEqual(resumed, whole)

    def test_batch_need_not_be_a_multiple_of_the_ranks(self):
        self.write(inner=KILL_IN_STEP_3)
        self.assertIn("global batch of 8 samples: 3 shards of 2 or 3", self.start("--nproc=3"))
        self.muster("ledger", "train", "--verify")
        self.start("--name=alone", "--shards=3")
        killed, alone = self.take("weights")
        self.assertEqual(killed, alone)

    @pytest.mark.full
    def test_job_that_failed_before_its_first_step_follows_the_next_command(self):
        for flags, expected in [(["--nproc=2"], 2), (["--shards=4"], 4)]:
            self.write(before_loop=FAIL_ONCE)
            self.start(f"--name=job-{expected}", code=3)
            self.start(f"--name=job-{expected}", *flags)
            self.assertEqual(self.shards(), expected)
            self.take("failed")

    @pytest.mark.full
    def test_program_that_looks_like_a_script_has_the_same_default(self):
        self.write(setup=MENTIONS_RANK)
        self.assertIn("starting it again", self.start("--nproc=1:2"))
        self.start("--nproc=1", EPOCHS="2")
        self.assertEqual(self.shards(), 2)

    @pytest.mark.full
    def test_check_has_a_shard_for_each_of_its_ranks(self):
        self.write()
        for flags, expected in [([], 2), (["--nproc=3"], 3)]:
            report = self.muster("check", "--json", "--steps=3", *flags, "--", warm_python(), "train.py")
            self.assertEqual(json.loads(report)["shards"], expected)


class SubmittedJobTest(ShardsCase):
    def setUp(self):
        super().setUp()
        self.create_cluster(self.environment).up("--workers=3")

    def submit(self, *flags):
        output = self.muster("submit", "--name=train", *flags, "--", warm_python(), "train.py")
        self.muster("wait", "train")
        return output

    @pytest.mark.full
    def test_program_that_looks_like_a_script_keeps_one_shard_per_rank(self):
        self.write(setup=MENTIONS_RANK)
        self.submit("--nproc=2")
        self.assertEqual(len(self.events("suspended")), 1)
        output = self.submit("--nproc=3", "--set=program.variables=['EPOCHS=2']")
        self.assertIn("using only 2 of the 3 ranks", output)
        self.assertEqual(self.shards(), 2)

    def test_job_file_must_state_its_number_of_ranks(self):
        self.write()
        job = f"name = 'train'\ntrain.auto_shards = true\nprogram.command = {[warm_python(), 'train.py']}\n"
        (self.directory / "job.toml").write_text(job)
        refusal = self.muster("submit", "job.toml", code=2)
        self.assertIn("set workers.max", re.sub(r"\s+", " ", refusal))
        self.muster("submit", "job.toml", "--set=workers.max=3")
        self.muster("wait", "train")
        self.assertEqual(self.shards(), 3)
