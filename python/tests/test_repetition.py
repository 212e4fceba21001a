"""Tests that repeating a command is harmless, and that a changed input is named."""

import json
import sys

import pytest
import torch
from launcher import Launcher
from repetition_case import ClusterRepetitionCase, RepetitionCase
from warm_python import warm_python

CURVE = "[0, 1, 2, 3]\n"


class LocalTest(RepetitionCase):
    def test_unchanged_job_is_not_started_and_repeats_its_results(self):
        first = self.start("--json").splitlines()[-1]
        self.edit("plot.py", "", "import matplotlib")
        (self.directory / "sft.json").touch()
        before = self.files()
        output = self.start(UNREAD="1", SLURM_JOB_ID="7")
        self.assertRegex(output, "(?s)steps in this process: 4.*already complete")
        self.assertNotRegex(output, "top of the script|warning|note|changed")
        self.assertEqual(self.start("--json").splitlines(), [first])
        self.assertEqual(self.files(), before)

    @pytest.mark.full
    def test_changed_input_of_a_finished_job_is_named_once_and_refused(self):
        self.start(PENALTY="1.25e-1")
        before = self.files()
        self.assertEqual(self.start(PENALTY="0.5", code=2).count("the environment variable PENALTY changed"), 1)
        self.edit("../src/lab/losses.py", "pow(2)", "abs()")
        self.assertEqual(self.start(PENALTY="1.25e-1", code=2).count("losses.py changed"), 1)
        self.assertEqual(self.files(), before)
        stored = [path.read_bytes() for path in (self.root / "state/train/train/inputs").rglob("*") if path.is_file()]
        self.assertTrue(stored and all(b"1.25e-1" not in contents for contents in stored))

        self.edit("labels.txt", "1", "2")
        output = self.start(epochs=2)
        self.assertRegex(output, "since then the environment variable PENALTY, .*losses.py, labels.txt changed")
        self.assertIn("the command changed from `1` to `2`", output)
        self.assertNotIn("program.command", output)
        self.assertNotRegex(self.start(epochs=2), "warning|note")

    @pytest.mark.full
    def test_code_after_the_loop_runs_again_only_for_a_reason_and_loses_nothing(self):
        self.start()
        (self.directory / "model.safetensors").unlink()
        before = self.files()
        self.assertRegex(self.start(), "because model.safetensors is missing")
        after = self.files()
        self.assertTrue(after.pop("model.safetensors"))
        self.assertEqual(after, before)
        self.assertIn("steps in this process: 4", self.start())

        self.assertIn("the previous curve.", self.start("--rerun"))
        self.assertEqual((self.copies("curve.txt"), self.copies("model.safetensors")), ([CURVE], []))
        self.assertEqual(len(list(self.directory.glob("muster-replaced/*/curve.pt"))), 1)

        self.edit("report.py", "print(curve,", "print(curve[-1],")
        before = self.files()
        self.assertRegex(self.start(code=1), "(?s)IndexError.*because report.py changed")
        self.assertEqual((self.state(), self.files()), ("completed", before))
        self.edit("report.py", "print(curve[-1],", "print('fixed',")
        self.start()
        self.assertEqual(self.copies("curve.txt"), [CURVE, "[]\n"])
        self.assertIn("already complete", self.start())

    def test_restart_trains_with_the_inputs_of_the_start(self):
        self.start("--name=undisturbed")
        expected = self.files()["model.safetensors"][0]
        edits = "sed -i s/0.05/0.5/ sft.json; sed -i 's/pow(2)/abs()/' ../src/lab/losses.py"
        (self.root / "crash.sh").write_text(edits)
        output = self.start()
        self.assertIn("0.5", (self.directory / "sft.json").read_text())
        self.assertEqual(self.files()["model.safetensors"][0], expected)
        self.assertNotRegex(output, "warning: .*(json|losses)")
        self.assertRegex(self.start(code=2), "losses.py, sft.json changed")

    def test_job_resumes_in_another_slurm_allocation_without_a_notice(self):
        self.edit("train.py", "curve = []", "curve = []\nlogged = [name for name, _ in os.environ.items()]")
        self.edit("train.py", "# end of the step", "assert run.step < 2 or os.environ['SLURM_JOB_ID'] == '8'")
        for number, code in (("7", 1), ("8", 0)):
            scratch = self.root / f"scratch-{number}"
            scratch.mkdir()
            allocation = dict.fromkeys(("SLURM_JOB_ID", "SLURMD_NODENAME", "HOSTNAME", "SSH_CLIENT"), number)
            output = self.start(code=code, TMPDIR=str(scratch), **allocation)
        self.assertIn("resuming from step 2", output)
        self.assertNotRegex(output, "changed|note:")

    @pytest.mark.full
    def test_break_finishes_a_job_until_an_input_changes(self):
        self.edit("train.py", "# end of the step", "if len(curve) == 1: break")
        self.start()
        before = self.files()
        self.assertIn("already complete", self.start())
        (self.directory / "model.safetensors").unlink()
        self.assertIn("completed at step 1", self.start())
        self.assertEqual(self.files()["model.safetensors"][0], before["model.safetensors"][0])

        self.assertIn("continues past the `break`", self.start(PENALTY="0.1"))
        self.assertEqual(((self.directory / "curve.txt").read_text(), self.copies("curve.txt")), ("[1]\n", ["[0]\n"]))

    @pytest.mark.full
    def test_comment_is_no_change_and_an_edit_is_located(self):
        self.start()
        self.edit("train.py", "# end of the step", "# another remark")
        self.assertIn("already complete", self.start())
        self.edit("train.py", "steps in this process", "steps here")
        self.assertRegex(self.start(), "(?s)steps here: 0.*because train.py changed")

        # No gradient shows this change, nor that of an argument which the program ignores.
        self.edit("train.py", "# another remark", "assert run.step < 100")
        before = self.files()
        self.assertRegex(self.start(code=2), "train.py changed. Its weights were trained before that.*--rerun")
        self.assertEqual(self.files(), before)
        self.edit("train.py", "assert run.step < 100", "")
        before = self.files()
        self.assertRegex(self.start(arguments=["late"], code=2), "`late` was added.*--fresh")
        self.assertEqual(self.files(), before)
        self.assertIn("steps here: 0", self.start("--rerun", arguments=["late"]))

    def test_change_that_the_record_misses_is_found_by_recomputing(self):
        self.edit("train.py", "os.environ.get", "os.environ.copy().get")
        self.start()
        self.assertRegex(self.start(PENALTY="0.5", code=2), "not recorded.*another gradient.*--fresh")

    @pytest.mark.full
    def test_program_with_random_gradients_counts_as_unchanged(self):
        self.edit("train.py", "loss.backward()", "(loss * int.from_bytes(os.urandom(2), 'big') / 1e5).backward()")
        self.start()
        self.assertRegex(self.start(), "(?s)differ in every run.*already complete")

    @pytest.mark.full
    def test_configuration_that_is_written_back_and_an_array_index_are_inputs(self):
        self.edit(
            "train.py", "penalty =", "json.dump(config, open('sft.json', 'w')), os.getenv('LSB_JOBINDEX')\npenalty ="
        )
        self.start()
        self.assertIn("the environment variable LSB_JOBINDEX changed", self.start(LSB_JOBINDEX="2", code=2))
        self.edit("sft.json", "}", ', "late": 1}')
        self.assertIn("sft.json changed", self.start(code=2))

    @pytest.mark.full
    def test_lost_variable_stops_a_rerun_that_was_not_asked_for(self):
        self.edit("train.py", 'muster_local = ["curve"]', "open('arguments', 'w').write(str(os.getpid()))")
        self.edit("train.py", "curve.append(run.step)", "curve.extend([run.step] * 5000)")
        self.start()
        (self.directory / "curve.pt").unlink()
        before = self.files()
        for _ in range(2):
            self.assertRegex(self.start(code=1), "reads curve, .*run.state.*--fresh. --rerun would write .*curve.txt")
            self.assertEqual(self.files(), before)
        self.assertIn("the initial value of curve (--rerun)", self.start("--rerun"))

    @pytest.mark.full
    def test_replaced_output_is_written_again_and_a_deleted_one_of_the_loop_is_named(self):
        self.edit("train.py", "# end of the step", "torch.save(run.step, 'last.pt')")
        self.start()
        model = self.directory / "model.safetensors"
        trained = model.read_bytes()
        model.write_text("another job's")
        self.assertIn("model.safetensors has been replaced", self.start())
        self.assertEqual((model.read_bytes(), self.copies("model.safetensors")), (trained, ["another job's"]))
        (self.directory / "last.pt").unlink()
        self.assertRegex(self.start(code=2), "last.pt is missing, which only its training loop writes")

    @pytest.mark.full
    def test_refused_resume_changes_no_file(self):
        set_up = (
            "import shutil; shutil.rmtree('out', True); os.mkdir('out'); open('out/id', 'w').write(str(os.getpid()))"
        )
        self.edit("train.py", "config =", f"{set_up}\nconfig =")
        self.edit("train.py", "# end of the step", "torch.save(1, f'out/{run.step}.pt'); assert run.step < 2")
        self.start(code=1)
        for name, old, new in (("labels.txt", "1 " * 16, "2 " * 16), ("train.py", "Linear(4, 1)", "Linear(4, 2)")):
            self.edit(name, old, new)
            before = self.files()
            self.assertNotEqual(self.try_muster("run", *self.command(1, ())).returncode, 0)
            self.assertEqual(self.files(), before)
            self.edit(name, new, old)

    def test_restart_that_fails_keeps_the_state_of_its_rank(self):
        self.edit("train.py", "config =", "assert not os.path.exists('taken')\nconfig =")
        (self.root / "crash.sh").write_text("touch taken")
        self.start(code=1)
        (self.directory / "taken").unlink()
        self.assertIn("resuming from step 2", self.start())

    @pytest.mark.full
    def test_fork_keeps_a_copy_of_each_result_of_its_parent(self):
        self.start()
        parent = self.files()["model.safetensors"][0]
        self.muster("fork", "train", "longer", "--step=4", "--detect-ms=20000", "--set=program.variables=['PENALTY=1']")
        self.assertEqual(self.copies("curve.txt"), [CURVE])
        self.assertEqual(self.files()["model.safetensors"][0], parent)

    def test_best_weights_in_a_temporary_folder_survive_a_kill_and_are_never_the_initial_ones(self):
        set_up = "import tempfile; folder = tempfile.TemporaryDirectory(dir='..'); best = folder.name + '/best.pt'"
        self.edit("train.py", "curve = []", f"curve = []\n{set_up}\ntorch.save('initial', best)")
        self.edit("train.py", "# end of the step", "if run.step == 1: torch.save('trained', best)")
        self.edit("train.py", "report.write(curve)", "report.write(torch.load(best))")
        (self.root / "crash.sh").touch()
        self.start()
        self.assertEqual((self.directory / "curve.txt").read_text(), "trained\n")

        self.start("--fresh")
        self.edit("train.py", "steps in this process", "steps here")
        before = self.files()
        self.assertRegex(self.start(code=1), "best.pt, which is still as the code before the loop wrote it")
        self.assertEqual(self.files(), before)

    @pytest.mark.full
    def test_restart_in_the_second_phase_keeps_the_files_of_the_first(self):
        saves = "torch.save(model.weight.tolist(), 'first.pt'); run.export('first.safetensors')"
        first = "for step in first:\n for a, b in step: error(model(a) - b).backward()\n optimizer.step()"
        phases = "first, second = (run.steps(Rows(), batch_size=size, epochs=1) for size in (16, 4))"
        self.edit("train.py", "curve = []", f"curve = []\n{phases}\n{first}\n{saves}")
        self.edit("train.py", "in run.steps(Rows(), batch_size=4, epochs=int(sys.argv[1])):", "in second:")
        self.start("--name=undisturbed")
        expected = self.files()
        (self.root / "crash.sh").touch()
        self.assertIn("resumed in phase 2", self.start())
        for name in ("first.pt", "first.safetensors"):
            self.assertEqual(self.files()[name][0], expected[name][0])

    def test_fresh_start_that_fails_keeps_the_old_checkpoints(self):
        self.start()
        self.edit("train.py", "# end of the step", "assert run.step < 2")
        for _ in range(2):
            kept = self.start("--fresh", code=1).partition("--fresh are kept in ")[2].split()[0]
        self.assertIn("step 4", self.muster("export", kept, "old.safetensors"))
        self.edit("train.py", "assert run.step < 2", "")
        self.start()
        self.assertFalse((self.root / "state/train/train/replaced").exists())

    def test_command_of_a_running_job_is_refused_before_its_script_starts(self):
        self.edit("train.py", "# end of the step", "print('waiting'); open('../pipe').read()")
        self.muster("run", "--", "mkfifo", "../pipe")
        arguments = ["--detect-ms=20000", "--", warm_python(), "train.py", "1"]
        self.edit("train.py", "Run(model, optimizer", "Run(model, optimizer, shards=2")
        running = Launcher(self.directory, arguments, self.environment)
        self.addCleanup(running.process.wait)
        self.addCleanup(running.process.kill)
        running.wait_until(lambda: "waiting" in running.read())
        output = self.muster("run", *arguments, code=2)
        self.assertIn("in use by another command", output)
        self.assertNotIn("top of the script", output)

    @pytest.mark.full
    def test_shell_around_the_program_is_an_input(self):
        (self.directory / "run.sh").write_text(f"{warm_python()} train.py $EPOCHS")
        command = "run", "--detect-ms=20000", "--shards=2", "--", "sh", "run.sh"
        self.muster(*command, EPOCHS="1")
        self.assertIn("already complete", self.muster(*command, EPOCHS="1"))
        self.edit("run.sh", "$EPOCHS", "$EPOCHS # longer")
        self.assertIn("the environment variable EPOCHS, run.sh changed", self.muster(*command, EPOCHS="2"))

    @pytest.mark.full
    @pytest.mark.skipif(not hasattr(torch, "compile"), reason="no torch.compile")
    def test_compiled_code_that_reads_a_variable_has_no_graph_break(self):
        compiled = "torch.compile(lambda x: x * float(os.environ.get('SCALE', 1)), backend='eager', fullgraph=True)"
        self.edit("train.py", "curve = []", f"curve = []\nscale = {compiled}")
        self.edit("train.py", "loss.backward()", "scale(loss).backward()")
        command = "run", "--detect-ms=20000", "--shards=2", "--", sys.executable, "train.py"
        self.muster(*command, "1")
        self.assertIn("the environment variable SCALE changed", self.muster(*command, "2", SCALE="2"))


class AdviceTest(RepetitionCase):
    def test_diverged_job_names_rewind_and_fresh(self):
        self.edit("sft.json", "0.05", "1e15")
        self.assertRegex(self.start(code=1), "--fresh, or go back with `muster rewind train")
        self.edit("sft.json", "1e15", "0.05")
        self.assertRegex(self.start(code=1), "sft.json changed. It keeps the weights with which it failed")

    @pytest.mark.full
    def test_extended_combination_of_schedulers_gets_a_remedy_without_a_traceback(self):
        schedulers = "[lr.LinearLR(optimizer, total_iters=2), lr.CosineAnnealingLR(optimizer, 4 * int(sys.argv[1]))]"
        setup = f"lr = torch.optim.lr_scheduler\nschedule = lr.SequentialLR(optimizer, {schedulers}, [2])"
        self.edit("train.py", "run = muster", f"{setup}\nrun = muster")
        self.edit("train.py", "Run(model, optimizer", "Run(model, optimizer, schedule")
        self.edit("train.py", "# end of the step", "schedule.step()")
        self.start()
        before = self.files()
        output = self.start(epochs=2, code=1)
        self.assertIn("keep the schedule as it was", output)
        self.assertNotIn("Traceback", output)
        self.start()
        self.assertEqual((self.state(), self.files()), ("completed", before))


class ClusterTest(ClusterRepetitionCase):
    def test_finished_job_is_submitted_again_only_for_a_reason(self):
        self.start()
        self.edit("plot.py", "", "import matplotlib")
        before = self.files()
        output = self.start()
        self.assertIn("already finished at step 4", output)
        self.assertNotRegex(output, "warning|note")
        self.assertEqual(self.files(), before)

        self.edit("report.py", "print(curve,", "print(curve[-1],")
        self.assertIn("because report.py changed", self.start(code=1))
        self.assertEqual((self.state(), self.files()["curve.txt"]), ("completed", before["curve.txt"]))
        self.assertIn("already ended", self.muster("submit", "--after=train", "--", "true", code=2))

        key = (self.root / "state/inputs/key").read_bytes()
        self.assertNotIn(key.hex(), self.muster("show", "train", "--json"))
        self.muster("rm", "train", "--yes")
        self.assertEqual([path.name for path in (self.root / "state/inputs").iterdir()], ["key"])

    def test_queued_job_reads_the_configuration_that_its_command_does_not_name(self):
        self.start()
        expected = self.files()["model.safetensors"][0]
        self.submit("--fresh", "--hold")
        self.edit("sft.json", "0.05", "0.5")
        self.assertIn("keeps the code that it was submitted with", self.submit(code=2))
        self.muster("release", "train")
        self.muster("wait", "train")
        self.assertEqual(self.files()["model.safetensors"][0], expected)

    @pytest.mark.full
    def test_queued_job_reads_the_submitted_file_and_a_failed_fresh_start_keeps_its_checkpoints(self):
        self.start(arguments=["sft.json"])
        expected = self.files()["model.safetensors"][0]
        self.edit("train.py", "# end of the step", "assert run.step < 2")
        for _ in range(2):
            self.start("--fresh", arguments=["sft.json"], code=1)
            self.assertIn(4, self.checkpoint_steps())

        self.edit("train.py", "assert run.step < 2", "")
        self.submit("--fresh", "--hold", arguments=["sft.json"])
        self.edit("sft.json", "0.05", "0.5")
        self.muster("release", "train")
        self.muster("wait", "train")
        self.assertEqual(self.files()["model.safetensors"][0], expected)
        self.assertEqual(self.checkpoint_steps(), {4})
        self.assertEqual(json.loads((self.directory / "sft.json").read_text()), {"lr": 0.5})
