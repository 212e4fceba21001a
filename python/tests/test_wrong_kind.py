"""Tests that a wrong guess from a program's source code costs only a restart."""

import json

import pytest
from everyday_case import EverydayCase
from warm_python import warm_python

# This makes a `muster.Run` program look like a torchrun script.
MENTIONS_RANK = 'os.environ.get("RANK")'
# This makes a torchrun script of the same source, in a way that the source does not show.
NEEDS_RANK = 'note("ranks", os.environ["RA" + "NK"]); sys.exit(0)'


class LocalRunTest(EverydayCase):
    def test_program_that_needs_its_rank_starts_again_as_a_script(self):
        self.write(setup=NEEDS_RANK)
        self.assertIn("needs torchrun's variable RANK", self.start("--nproc=2"))
        self.assertEqual(sorted(self.take("ranks")), ["0", "1"])

    def test_program_with_an_optional_process_group_trains(self):
        self.write(setup='if "RANK" in os.environ: torch.distributed.init_process_group("gloo")')
        self.assertIn("starting it again", self.start("--nproc=2"))
        self.assertEqual(len(self.take("weights")), 1)


class SubmittedJobTest(EverydayCase):
    def setUp(self):
        super().setUp()
        self.create_cluster(self.environment).up("--workers=2")

    def submit(self, *flags, code=0):
        reply = json.loads(self.muster("submit", "--json", "--nproc=2", *flags, "--", warm_python(), "train.py"))
        self.muster("wait", reply["job"], code=code)
        return reply["job"], reply["status"]

    @pytest.mark.full
    def test_run_that_looks_like_a_script_has_the_same_result_and_resumes_in_one_start(self):
        self.write(setup=f"{MENTIONS_RANK}; torch.manual_seed(3)", options="shards=4")
        self.assertEqual(self.submit(), ("train", "queued"))
        (restart,) = self.events("suspended")
        self.assertIn("trains with muster.Run", restart["reason"])
        self.submit("--name=explicit", "--shards=4")
        corrected, explicit = self.take("weights")
        self.assertEqual(corrected, explicit)

        self.take("starts")
        self.assertEqual(self.submit("--set=workers.min=2"), ("train", "resumed"))
        self.assertEqual(len(self.take("starts")), 2)

    def test_script_that_looks_like_a_run_gets_all_of_its_ranks(self):
        self.write(setup=NEEDS_RANK)
        for _ in range(2):
            self.assertEqual(self.submit("--name=train")[0], "train")
            self.assertEqual(sorted(self.take("ranks")), ["0", "1"])

    def test_program_that_fits_neither_kind_fails_with_advice(self):
        self.write(setup='torch.distributed.init_process_group("gloo")')
        self.submit(code=1)
        self.assertIn("remove init_process_group", self.muster("show", "train"))

    def test_kind_that_an_option_has_chosen_is_kept(self):
        self.write()
        self.submit("--torchrun", code=1)
        self.assertEqual(self.events("suspended"), [])
