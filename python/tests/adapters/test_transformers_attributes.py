"""Runs scripts whose attributes change on ranks. The `output_dir` of `curriculum_script.py` has a timestamp."""

import re
from pathlib import Path

import pytest
from transformers_case import RUNNER, TransformersTest

SCRIPT = Path(__file__).with_name("curriculum_script.py")


def saved_files(run):
    return {path.relative_to(run): path.read_bytes() for path in run.glob("checkpoint-*/*")}


class AttributesTest(TransformersTest):
    def test_attributes_and_output_dir_survive_restarts(self):
        self.assertEqual(self.reported_attributes(ranks=1, kill_steps=[4, 6]), set())

    @pytest.mark.full
    def test_ranks_share_output_dir_and_report_the_note_of_the_first(self):
        self.assertEqual(self.reported_attributes(ranks=2, kill_steps=[9]), {"Curriculum.notes", "Curriculum.seconds"})

    @pytest.mark.full
    def test_adalora_and_a_trainers_own_counter_survive_a_kill(self):
        script = SCRIPT.with_name("adalora_script.py")
        (expected,) = re.findall("RESULT .*", RUNNER.run(self.folder(), [script]).output)
        kills = [{"point": "begin", "step": 7, "only_first": True, "whole_rank": False}]
        outcome = RUNNER.run(self.folder(), [script], 1, ["--shards=1", "--detect-ms=20000"], kills)
        self.assertEqual((outcome.code, outcome.num_kills), (0, 1), outcome.output)
        self.assertIn(expected, outcome.output)
        self.assertNotIn("muster_local", outcome.output)

    def reported_attributes(self, ranks, kill_steps):
        """Check the result of a run, and return the attributes that warnings name."""
        folder = self.folder()
        kills = [{"point": "begin", "step": step, "only_first": True, "whole_rank": False} for step in kill_steps]
        outcome = RUNNER.run(folder, [SCRIPT], ranks, ["--shards", "2", "--detect-ms", "20000"], kills)
        self.assertEqual((outcome.code, outcome.num_kills), (0, len(kills)), outcome.output)
        (run,) = set(re.findall(r"RESULT \d+ runs/(\d+)", outcome.output))
        # The script of the last first rank finds the same checkpoints in the folder that it has named.
        found = {path.parent for path in folder.glob("runs/*/checkpoint-12")}
        self.assertEqual(len(found), 2 if kills else 1)
        for other in found:
            self.assertEqual(saved_files(other), saved_files(folder / "runs" / run))
        # Each of the three epochs has four steps.
        expected = f"{4 * (1 + 112 + 223)} runs/{run}/checkpoint-12"
        self.assertEqual(set(re.findall("RESULT (.*)", outcome.output)), {expected}, outcome.output)
        return set(re.findall(r"\b[A-Z]\w+\.\w+", " ".join(re.findall("warning: .*", outcome.output))))
