"""Tests that a program starts once without ``--shards``, and that its training process counts, not its wrapper."""

import json
import sys

import pytest
from everyday_case import KILL_IN_STEP_3, EverydayCase
from warm_python import warm_python


class StartTest(EverydayCase):
    @pytest.mark.full
    def test_program_chooses_its_shards_in_one_start_and_keeps_them(self):
        self.write(options="shards=4", before_loop='if run.is_first: note("first")')
        self.start("--nproc=2")
        self.assertEqual((len(self.take("starts")), len(self.take("first"))), (2, 1))
        self.take("weights")
        changes = [line for line in self.start(EPOCHS="2").splitlines() if "changed" in line]
        note = "note: job train is at step 4, and since then the environment variable EPOCHS changed"
        self.assertEqual(changes, [note])
        self.start("--name=explicit", "--shards=4", EPOCHS="2")
        resumed, explicit = self.take("weights")
        self.assertEqual(resumed, explicit)

        self.write(options="shards=2")
        output = self.start(EPOCHS="3", code=1)
        self.assertIn("the program has shards=2, but the job started with 4", output)
        self.assertNotIn("resum", output)

    def test_script_that_reads_its_rank_starts_again_with_one_first_rank(self):
        self.write(setup='os.environ.get("RANK")', before_loop='if run.is_first: note("first")')
        self.assertIn("starting it again", self.start("--nproc=2"))
        self.assertEqual(len(self.take("first")), 1)

    def test_program_that_does_not_train_runs_once_on_every_rank(self):
        self.write(setup="sys.exit(0)")
        self.assertIn("exited without training", self.start("--nproc=2"))
        self.assertEqual(len(self.take("starts")), 2)

    @pytest.mark.full
    def test_submitted_command_starts_once_and_resumes_under_its_name(self):
        self.create_cluster(self.environment).up("--workers=2")
        self.write(options="shards=2", setup="torch.manual_seed(3)")
        for status in ("queued", "resumed"):
            options = "--json", "--nproc=2:2", "--rerun"
            reply = json.loads(self.muster("submit", *options, "--", warm_python(), "train.py"))
            self.assertEqual((reply["job"], reply["status"]), ("train", status))
            self.muster("wait", "train")
            self.assertEqual(len(self.take("starts")), 2)
        self.start("--name=local", "--shards=2")
        self.assertEqual(len(set(self.take("weights"))), 1)

        self.assertRegex(self.muster("ps"), r"(?s)train.*local runs:.*local +completed")
        self.assertIn("pass --local", self.muster("rm", "--yes", "local", code=2))
        self.muster("rm", "--yes", "--local", "local")


class WrapperTest(EverydayCase):
    def start_in_shell(self, line, python=None, **options):
        (self.directory / "launch.sh").write_text(line.format(f"{python or warm_python()} train.py"))
        return self.muster("run", "--fresh", "--", "bash", "launch.sh", **options)

    @pytest.mark.full
    def test_kill_is_recovered_whatever_the_shell_makes_of_it(self):
        self.write(inner=KILL_IN_STEP_3)
        for line in ("{}; exit", "{} | tee log", "PYTHONPATH=${{PYTHONPATH#*:}} {} || exit 1", "until {}; do :; done"):
            with self.subTest(line):
                self.assertIn("restarting it at step 3", self.start_in_shell(line))
                self.take("killed")
        weights = self.take("weights")
        self.assertEqual(weights, weights[:1] * 4)

    @pytest.mark.full
    def test_failure_is_not_hidden_by_a_pipe_or_by_a_child(self):
        child = "if not os.fork(): os._exit(0)"
        self.write(before_loop=child, inner="if run.step == 2: raise SystemExit(7)")
        self.assertIn("failed at step 3", self.start_in_shell("{} | tee log", python=sys.executable, code=7))
        self.assertEqual(len(self.take("starts")), 1)

    def test_torchrun_script_restarts_under_a_pipe(self):
        kill = 'if once("killed"): os.kill(os.getpid(), signal.SIGKILL)'
        self.write(setup=f'torch.distributed.init_process_group("gloo")\n{kill}\nsys.exit(0)')
        self.start_in_shell("{} | tee log")
        self.assertEqual(len(self.take("starts")), 2)
