"""Tests ``wait_for_everyone`` and ``main_process_first`` on real ranks."""

from pathlib import Path

import pytest
from transformers_case import RUNNER, TransformersTest

POINTS = ("before", "during", "evaluated", "after")


@pytest.mark.full
class BarrierTest(TransformersTest):
    def read_files(self, kill_points=()):
        folder = self.folder()
        script = Path(__file__).with_name("barrier_script.py")
        kills = [{"point": point, "step": 0, "only_first": True, "whole_rank": False} for point in kill_points]
        outcome = RUNNER.run(folder, [script], 2, ["--shards", "3", "--detect-ms", "20000"], kills)
        self.assertEqual((outcome.code, outcome.num_kills), (0, len(kills)), outcome.output)
        self.assertEqual((folder / "order").read_text().split()[:2], ["True", "False"])
        return (folder / "reads").read_text().splitlines(), outcome.output

    def test_every_rank_reads_what_the_first_one_wrote(self):
        reads, output = self.read_files()
        self.assertCountEqual(reads, [f"{point} True" for point in POINTS] * 2)
        self.assertNotIn("wait_for_everyone", output)

    def test_no_rank_reads_a_file_that_a_killed_first_rank_has_not_written(self):
        reads, output = self.read_files(["before", "after"])
        self.assertEqual(set(reads), {f"{point} True" for point in POINTS}, output)
