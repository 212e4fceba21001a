"""Tests of how a ``muster.Run`` job on two ranks ends, fails and resumes."""

import json
import os
import shutil
import subprocess
import tempfile
import unittest
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import muster
import pytest
from launcher import MUSTER
from warm_python import warm_python

LOOP = Path(__file__).parent / "faulty_loop.py"


@dataclass
class Outcome:
    code: int
    output: str
    events: list
    records: list

    def named(self, name):
        return [record for record in [*self.events, *self.records] if record["event"] == name]

    def steps(self, event="step"):
        return [record["step"] for record in self.named(event)]

    def end(self):
        """Return the final values, which must be equal on all ranks."""
        first, *others = self.named("end")
        assert all(other == first for other in others), self.named("end")
        return first


def launch(folder, launcher, faults="", **settings):
    environment = {"FAULTS": faults, "SETTINGS": json.dumps(settings), "MUSTER_STATE": str(folder / "state")}
    environment = {**os.environ, **environment, "PYTHONPATH": str(Path(muster.__file__).resolve().parents[1])}
    records = folder / "records.jsonl"
    records.write_text("")
    command = [*launcher, warm_python(), LOOP.resolve()]
    run = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)
    events, records = ([json.loads(line) for line in text.splitlines()] for text in (run.stdout, records.read_text()))
    return Outcome(run.returncode, run.stdout + run.stderr, events, records)


@cache
def single_process(faults=""):
    """Return the final values and the best weights of the loop without ranks."""
    with tempfile.TemporaryDirectory() as folder:
        return launch(Path(folder), [], faults).end(), Path(folder, "best.safetensors").read_bytes()


class RanksTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)

    def run_job(self, faults="", code=0, nproc="2:2", options=(), **settings):
        options = [*options, "--json", "--detect-ms", "10000", "--nproc", nproc, "--shards", "4", "--"]
        outcome = launch(self.folder, [Path(MUSTER).resolve(), "run", *options], faults, **settings)
        self.assertEqual(outcome.code, code, outcome.output)
        return outcome

    def test_kills_lose_no_buffer_value_or_export(self):
        outcome = self.run_job("kill kill-in-update", nproc="2")
        self.assertTrue((self.folder / "kill").exists() and (self.folder / "kill-in-update").exists())
        self.assertEqual((outcome.end(), (self.folder / "best.safetensors").read_bytes()), single_process())
        self.assertEqual(outcome.end()["state"], {"best": 0, "count": 96})

    def test_state_on_the_device_survives_a_kill_with_or_without_sharding(self):
        for option in ("--state-location=device", "--shard-optimizer"):
            outcome = self.run_job("kill-in-update", nproc="2", options=[option, "--fresh"])
            (self.folder / "kill-in-update").rmdir()
            self.assertIn("the state on its device is lost", outcome.output)
            self.assertEqual((outcome.steps(), outcome.end()), (list(range(1, 13)), single_process()[0]))

    def test_other_rank_does_not_wait_for_a_killed_program_that_starts_slowly(self):
        outcome = self.run_job("slow-start kill", nproc="2")
        self.assertIn((1, 6), [(world["world_size"], world["from_step"]) for world in outcome.named("generation")])
        self.assertEqual((outcome.steps(), outcome.end()), (list(range(1, 13)), single_process()[0]))

    def test_ranks_keep_the_state_if_all_their_programs_are_killed(self):
        outcome = self.run_job("slow-start kill-all", nproc="2")
        self.assertEqual(len(list(self.folder.glob("killed-*"))), 2)
        self.assertEqual((outcome.steps(), outcome.end()), (list(range(1, 13)), single_process()[0]))

    @pytest.mark.full
    def test_checkpoints_written_in_place_equal_those_written_from_a_copy(self):
        files = []
        for setting in ("always", "never"):
            outcome = self.run_job(options=["--copy-state", setting, "--checkpoint-every", "100"], epochs=26)
            self.assertEqual(outcome.steps("checkpoint"), [100, 104])
            files.append({path.name: path.read_bytes() for path in self.folder.glob("state/**/step-*.safetensors")})
            shutil.rmtree(self.folder / "state")
        self.assertEqual((len(files[0]), files[0]), (4, files[1]))

    def test_exception_in_an_update_saves_nothing_with_copy_state_never(self):
        first = self.run_job("raise-in-update", code=1, options=["--copy-state", "never"])
        self.assertIn("KeyError", first.named("finished")[0]["reason"])
        self.assertEqual(first.steps("checkpoint"), [])

    def test_exception_saves_a_checkpoint_before_the_job_fails(self):
        first = self.run_job("raise", code=1)
        self.assertEqual(sorted(record["is_first"] for record in first.named("start")), [False, True])
        self.assertIn("OSError: a sample is unreadable", first.output)
        self.assertEqual(first.steps("checkpoint"), [6])
        second = self.run_job()
        self.assertEqual((second.steps(), second.end()), (list(range(7, 13)), single_process()[0]))

    def test_exception_in_an_update_saves_the_state_before_it(self):
        first = self.run_job("raise-in-update", code=1)
        self.assertIn("KeyError", first.named("finished")[0]["reason"])
        self.assertEqual(first.steps("checkpoint"), [6])
        self.assertEqual(self.run_job().end(), single_process()[0])

    def test_nan_fails_the_job_and_a_rerun_uses_the_new_learning_rate(self):
        first = self.run_job("nan", code=1)
        self.assertRegex(first.named("finished")[0]["reason"], "step 7 was not applied: .* shard 0 is not finite")
        second = self.run_job(lr=0.04)
        self.assertEqual(second.steps(), list(range(7, 13)))
        self.assertEqual(
            [record["learning_rate"] for record in second.named("step")], [0.04 / 2**n for n in range(6, 12)]
        )

    @pytest.mark.full
    def test_stop_on_one_rank_needs_equal_states_and_a_rerun_continues(self):
        refused = self.run_job("stop-on-one diverge", code=1)
        self.assertIn("only rank 1 of 2 stopped training after step 7", refused.named("finished")[0]["reason"])
        self.assertEqual((refused.steps("checkpoint"), refused.named("end")), ([6], []))
        stopped = self.run_job("stop-on-one")
        self.assertEqual((stopped.steps(), stopped.end()["evaluation"]), ([7], {"classes": 3, "step": 7}))
        self.assertIn("run.stop() after step 7", stopped.named("finished")[0]["reason"])
        corrected = self.run_job(nproc="1")
        self.assertEqual((corrected.steps(), corrected.end()), (list(range(8, 13)), single_process()[0]))

    @pytest.mark.full
    def test_stop_on_all_ranks_completes_the_job_until_it_gets_more_steps(self):
        first = self.run_job("stop")
        self.assertEqual((first.steps("checkpoint"), first.end()["evaluation"]), ([7], {"classes": 3, "step": 7}))
        self.assertIn("run.stop() after step 7", first.named("finished")[0]["reason"])
        self.assertEqual(self.run_job(nproc="1", options=["--rerun"]).steps(), [])
        extended = self.run_job("stop-in-evaluation", epochs=4)
        self.assertEqual((extended.steps(), extended.end()["step"]), ([8, 9, 10], 10))

    @pytest.mark.full
    def test_break_after_the_update_completes_the_job_and_a_rerun_continues(self):
        outcome = self.run_job("break kill-after-loop", nproc="2")
        self.assertTrue((self.folder / "kill-after-loop").exists(), "no process was killed")
        self.assertEqual((outcome.steps("checkpoint"), outcome.end()), ([7], single_process("break")[0]))
        self.assertEqual(outcome.named("finished")[0]["state"], "completed")
        self.assertTrue((self.folder / "final.safetensors").exists())
        self.assertEqual(self.run_job(nproc="1").end(), single_process()[0])

    def test_break_before_the_inner_loop_on_one_rank_completes_the_job(self):
        outcome = self.run_job("break-before-on-one")
        self.assertEqual((outcome.steps("checkpoint"), outcome.end()), ([6], single_process("break-before")[0]))
        self.assertEqual(len(outcome.named("end")), 2)

    def test_state_that_differs_between_ranks_is_refused(self):
        outcome = self.run_job("diverge", code=1)
        self.assertIn("the ranks disagree on run.state", outcome.named("finished")[0]["reason"])
        self.assertEqual(outcome.steps("checkpoint"), [7])
