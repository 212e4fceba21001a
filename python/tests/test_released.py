"""Tests that programs written for an earlier release still resume and replay from the data that it stored."""

import json
import subprocess

import pytest
from launcher import LONG_DETECT
from released_case import FOURTH_RELEASE, MUSTER, RECORDINGS, TOLERANCE, UNPACKED, Json, ReleasedTest, json_lines

# The address of the recorded coordinator.
ADDRESS = "127.0.0.1:4611"


class SecondReleaseTest(ReleasedTest):
    recording = RECORDINGS / "3d7cfbf"

    def test_stored_program_resumes(self) -> None:
        self.unpack(self.recording / "state.tar.gz")
        resumes = json.loads((self.recording / "stored.json").read_text())["resumes"]
        (case,) = (resume for resume in resumes if resume["args"][0] == "run")
        end = json_lines(self.muster("job", *case["args"]).stdout)[-1]
        self.assertEqual((end["step"], end["steps_run"]), (case["to"], case["to"] - case["from"]))
        # Another version of PyTorch may round differently.
        self.assertAlmostEqual(end["metrics"]["accuracy"], case["metrics"]["accuracy"], delta=0.03)


@pytest.mark.full
class ThirdReleaseTest(SecondReleaseTest):
    recording = RECORDINGS / "97a48961"


@pytest.mark.full
class FourthReleaseTest(SecondReleaseTest):
    recording = FOURTH_RELEASE


@pytest.mark.full
class FifthReleaseTest(SecondReleaseTest):
    recording = RECORDINGS / "0.5.0"


class SixthReleaseTest(SecondReleaseTest):
    recording = RECORDINGS / "0.6.0"


class SeventhReleaseTest(SecondReleaseTest):
    recording = RECORDINGS / "0.7.0"


class ProgramTest(ReleasedTest):
    def assert_replays(self, folder: str, job: str, events: list[Json], step: int, *options: str) -> None:
        """Check that a replay of the steps since the last checkpoint ends with the recorded samples and loss."""
        (record,) = (event for event in events if event["event"] == "step" and event["step"] == step)
        replay = json.loads(self.muster(folder, "replay", job, f"--step={step}", "--json", *options).stdout)
        self.assertEqual(replay["last"]["sample_digest"], record["sample_digest"])
        self.assertAlmostEqual(replay["last"]["loss"], record["loss"], delta=TOLERANCE)


class EditedProgramTest(ProgramTest):
    """Local runs that were interrupted, and resumed with another loss."""

    def read_events(self, job: str) -> list[Json]:
        return json_lines((UNPACKED / f"state/train/{job}/coordinator/events/{job}.jsonl").read_text())

    def test_interrupted_program_resumes_and_replays_the_code_before_the_edit(self) -> None:
        recorded = self.open_job("programs", "interrupted")
        self.assert_resumes("interrupted", recorded)
        events = self.read_events("interrupted")
        self.assert_replays("interrupted", "interrupted", events, recorded["edited_after"], "--saved-code")

    @pytest.mark.full
    def test_finished_program_gets_its_weights_and_replays_the_code_after_the_edit(self) -> None:
        recorded = self.open_job("programs", "finished")
        end = self.assert_resumes("finished", recorded)
        self.assertEqual(end["arena_hash"], recorded["undisturbed"]["arena_hash"])
        self.assert_replays("finished", "finished", self.read_events("finished"), recorded["edited_after"] + 2)


class SubmittedProgramTest(ProgramTest):
    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start a daemon, which runs until the end of the test."""
        daemon = subprocess.Popen(
            [MUSTER, *arguments], env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        self.addCleanup(daemon.communicate)
        self.addCleanup(daemon.terminate)
        return daemon

    @pytest.mark.full
    def test_finished_command_replays_and_is_submitted_again_as_the_same_job(self) -> None:
        recorded = self.open_job("cluster", "train")
        self.environment |= {"MUSTER_COORDINATOR": ADDRESS, "MUSTER_WORK": str(UNPACKED / "work")}
        data = f"--data={UNPACKED}/state/coordinator"
        self.start(
            "coordinator",
            f"--listen={ADDRESS}",
            data,
            f"--checkpoints={UNPACKED}/checkpoints",
            "--gather-ms=0",
            LONG_DETECT,
        )
        events = json_lines(self.muster("program", "logs", "train", "--events", "--timeout=120").stdout)
        self.assert_replays("program", "train", events, recorded["to"] - 2)

        self.start("worker", f"--join={ADDRESS}", "--name=a", "--devices=1", f"--state={UNPACKED}/state/a")
        submission = self.muster("program", *recorded["args"])
        self.assertEqual(json.loads(submission.stdout)["job"], "train")
        self.assert_reports_no_change(submission.stderr)
        self.muster("program", "wait", "train")
        events = json_lines(self.muster("program", "logs", "train", "--events").stdout)
        steps = [event["step"] for event in events if event["event"] == "step"]
        self.assertEqual(steps, list(range(1, recorded["to"] + 1)), "no step is trained again")
        self.assertEqual(events[-1]["arena_hash"], recorded["undisturbed"]["arena_hash"])
        self.assertIn("running the code after its loop again", submission.stderr)
        self.assert_reports_no_change(self.muster("program", "logs", "train").stdout)
