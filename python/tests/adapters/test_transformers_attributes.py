"""Runs `curriculum_script.py` on ranks, whose `output_dir` has a timestamp."""

import re
from pathlib import Path

import pytest
from transformers_case import RUNNER, TransformersTest

SCRIPT = Path(__file__).with_name("curriculum_script.py")


class AttributesTest(TransformersTest):
    def test_attributes_and_output_dir_survive_restarts(self):
        self.assertEqual(self.reported_attributes(ranks=1, kill_steps=[4, 6]), set())

    @pytest.mark.full
    def test_ranks_share_output_dir_and_report_the_note_of_the_first(self):
        self.assertEqual(self.reported_attributes(ranks=2, kill_steps=[9]), {"Curriculum.notes differs"})

    def reported_attributes(self, ranks, kill_steps):
        """Check the result of a run, and return the start of each warning about an attribute."""
        folder = self.folder()
        kills = [{"point": "begin", "step": step, "only_first": True, "whole_rank": False} for step in kill_steps]
        outcome = RUNNER.run(folder, [SCRIPT], ranks, ["--shards", "2", "--detect-ms", "20000"], kills)
        self.assertEqual((outcome.code, outcome.num_kills), (0, len(kills)), outcome.output)
        (run,) = {path.parent.name for path in folder.glob("runs/*/checkpoint-*")}
        # Each of the three epochs has four steps.
        expected = f"{4 * (1 + 112 + 223)} runs/{run}/checkpoint-12"
        self.assertEqual(set(re.findall("RESULT (.*)", outcome.output)), {expected}, outcome.output)
        return set(re.findall(r"warning: (\w+\.\w+ \w+)", outcome.output))
