"""Tests of what a person sees of a local run and types into it, and of the commands that work on it afterwards."""

import json
import os
import pty
import select
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import pytest
from everyday_case import EverydayCase
from launcher import MUSTER, TIMEOUT_S
from warm_python import warm_python


class Terminal:
    """A command in the foreground of its controlling terminal."""

    def __init__(self, case, arguments):
        self.pid, self.descriptor = pty.fork()
        if not self.pid:
            os.chdir(case.directory)
            os.execve(MUSTER, [MUSTER, *arguments], case.environment | {"TERM": "xterm"})
        case.addCleanup(os.close, self.descriptor)
        self.output = ""
        self.position = 0

    def expect(self, text):
        while (start := self.output.find(text, self.position)) < 0:
            assert not self.is_silent_for(TIMEOUT_S), self.output
            try:
                self.output += os.read(self.descriptor, 1 << 16).decode(errors="replace")
            except OSError:
                raise AssertionError(f"no {text!r} in {self.output}") from None
        self.position = start + len(text)

    def is_silent_for(self, seconds):
        return not select.select([self.descriptor], [], [], seconds)[0]

    def type(self, text):
        os.write(self.descriptor, text.encode())

    def wait(self):
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])


class InputTest(EverydayCase):
    @pytest.mark.full
    def test_breakpoint_stops_the_first_rank_on_a_terminal(self):
        self.write(outer="if run.step == 2: breakpoint()", inner="run.log(loss=1.5)")
        terminal = Terminal(self, ["run", "--detect-ms=20000", "--nproc=2", "--", sys.executable, "train.py"])
        terminal.expect("starting job train")
        terminal.expect("(Pdb) ")
        terminal.type("p 'answer', run.step * 21\n")
        terminal.expect("('answer', 42)")
        terminal.expect("(Pdb) ")
        terminal.type("continue\n")
        terminal.expect("train completed at step 4")
        self.assertEqual(terminal.wait(), 0)
        self.assertRegex(terminal.output, r"█ 4/4  loss 1.5000  [\d.]+ samples/s")
        self.assertNotIn("(Pdb) [1]", terminal.output)

    @pytest.mark.full
    def test_other_ranks_say_that_they_skip_a_breakpoint(self):
        self.write(outer="if not run.is_first: breakpoint()")
        output = self.muster("run", "--detect-ms=20000", "--nproc=2", "--", sys.executable, "train.py", typed="")
        self.assertEqual(output.count("only the first rank stops at breakpoints"), 1, output)

    def test_one_answer_reaches_every_rank(self):
        self.write(setup='note("answers", input("a? ") + input("b? "))')
        self.assertEqual(self.start("--nproc=2", typed="1\n2\n").count("a? "), 1)
        self.assertEqual(self.take("answers"), ["12", "12"])

    def test_first_rank_of_any_program_reads_the_input(self):
        output = self.muster("run", "--nproc=2", "--", "sh", "-c", 'echo "<$(cat)>"', typed="text")
        self.assertIn("[0] <text>", output)
        self.assertIn("[1] <>", output)

    @pytest.mark.full
    def test_no_watchdog_interrupts_a_prompt(self):
        group = 'torch.distributed.init_process_group("gloo"); breakpoint(); torch.distributed.barrier(); sys.exit(0)'
        inner = "if run.step == 1 and step.shard == 0: breakpoint()"
        # With muster.Run, the hang limit is at least 600 times the heartbeat timeout. A grace period follows it.
        for parts, flags, seconds in [({"setup": group}, [], 30), ({"inner": inner}, ["--detect-ms=400"], 330)]:
            self.write(**parts)
            options = ["--nproc=2", "--ranks=0", "--hang-timeout=10s", *flags]
            terminal = Terminal(self, ["run", *options, "--", sys.executable, "train.py"])
            terminal.expect("(Pdb) ")
            self.assertTrue(terminal.is_silent_for(seconds))
            terminal.type("continue\n")
            terminal.expect("train completed")
            self.assertEqual((terminal.wait(), len(self.take("starts"))), (0, 2))


class MessageTest(EverydayCase):
    def test_error_appears_once_with_its_line_and_its_replay_command(self):
        self.write(inner="if run.step == 2: inputs = inputs[:, :3]")
        output = self.start("--nproc=2", code=1)
        self.assertEqual((output.count("Traceback"), output.count("cannot be multiplied")), (1, 1), output)
        self.assertRegex(output, r"train failed at step 3: .*\(train.py, line 25\)")
        self.assertIn("muster replay train --step 3 --pdb\n", output)
        self.assertIn("cannot be multiplied", self.muster("replay", "train", "--step=3", code=2))
        self.assertEqual(self.events("finished")[0]["failed_step"], 3)

    def test_gradient_that_is_not_finite_has_one_step_number(self):
        self.write(inner='if run.step == 2: inputs = inputs * float("nan")')
        output = self.start(code=1)
        self.assertIn("failed at step 3", output)
        self.assertIn("--step 3 --pdb", output)

    def launch_until_stuck(self):
        self.write(inner="if run.step == 2: signal.sigwait([signal.SIGALRM])")
        launcher = self.launch(self.directory, "--detect-ms=20000", command=(warm_python(), "train.py"))
        launcher.wait_until(lambda: "step 2/4" in launcher.read())
        return launcher

    def test_second_interrupt_names_the_steps_that_it_discards(self):
        launcher = self.launch_until_stuck()
        self.assertIn("still running", self.muster("rm", "--yes", "job", code=2))
        launcher.process.send_signal(signal.SIGINT)
        launcher.wait_until(lambda: "and discard steps 1 to 2" in launcher.read())
        # Signals in quick succession count as one.
        for _ in range(TIMEOUT_S):
            launcher.process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                launcher.process.wait(1)
                break
        self.assertIn("discarded steps 1 to 2; there is no checkpoint", launcher.read())

    def test_run_ends_if_its_state_folder_is_deleted(self):
        launcher = self.launch_until_stuck()
        shutil.rmtree(self.directory / "state", ignore_errors=True)
        self.assertEqual(launcher.wait(), 1)
        self.assertIn("was deleted or moved", launcher.read())


class FinishedRunTest(EverydayCase):
    def test_job_commands_work_on_local_runs(self):
        self.write(setup="print('arguments', *sys.argv[1:])")
        output = self.start("--name=a", arguments=["--size=8", "--lr", "0.1"])
        saved = self.directory / "saved"
        self.start("--name=b", f"--set=checkpoint.folder={saved}", arguments=["--size=8", "--lr", "0.003"])
        self.muster("run", "--name=script", "--", "echo", "hello")

        self.assertNotIn("loss", output)
        self.assertEqual([event["loss"] for event in self.events("step", "a")], [None] * 4)
        self.assertRegex(self.muster("ps"), r"(?s)script +completed.*b +completed.*a +completed")
        self.assertNotRegex(self.muster("ps"), r"0\.0000|NaN")
        self.assertIn("rank time", self.muster("show", "a"))
        self.assertIn("arguments --size=8 --lr 0.1", self.muster("logs", "a"))
        self.assertEqual(self.muster("logs", "script", "--rank=0", "--tail=1"), "[rank 0] hello\n")
        self.muster("rm", "--yes", "script")
        self.assertRegex(self.muster("runs"), r"STEPS +--lr\nb .* 0.003\na .* 0.1\n")
        sizes = {job["job"]: job["checkpoint_bytes"] for job in json.loads(self.muster("du", "--json"))["jobs"]}
        self.assertEqual(sorted(sizes), ["a", "b"])
        self.assertTrue(all(sizes.values()), sizes)

        # Removing a copy of a run leaves the original's checkpoints alone.
        shutil.copytree(self.directory / "state", self.directory / "copy")
        self.muster("rm", "--yes", "--state=copy", "a")
        self.muster("export", "a", "a.safetensors")
        (folder,) = saved.iterdir()
        (folder / "notes.txt").touch()
        self.assertIn("pass --yes", self.muster("rm", "a", code=2))
        self.muster("rm", "--yes", "a", "b")
        self.assertEqual(list(folder.iterdir()), [folder / "notes.txt"])
        self.assertEqual(list(self.directory.glob("state/*/[ab]")), [])

    def test_rm_leaves_another_projects_run_with_the_same_name(self):
        self.write()
        self.start()
        other = self.directory.with_name(self.directory.name + "-other")
        other.mkdir()
        self.addCleanup(shutil.rmtree, other)
        for arguments in (["run", "--name=train", "--", "true"], ["rm", "--yes", "train"]):
            subprocess.run([MUSTER, *arguments], cwd=other, env=self.environment, check=True, timeout=TIMEOUT_S)
        self.assertEqual(list(self.directory.glob("state/*/train")), [self.directory / "state/train/train"])

    def test_train_points_to_run(self):
        self.assertIn("run `muster run train.py`", self.muster("train", "train.py", code=2))
