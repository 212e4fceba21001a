"""Tests what ``muster run`` prints for a program that is killed, resumes, has a progress bar or starts slowly."""

import subprocess

import pytest
from launcher import MUSTER, Launcher, LauncherTest
from warm_python import warm_python

SCRIPT = """
import logging, os, pathlib, sys, time
import muster, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer)
steps = run.steps(count=int(sys.argv[1]) if sys.argv[1:] else 20)
if os.environ["BAR"] == "tqdm":
    import tqdm
    steps = tqdm.tqdm(steps, total=20)
for step in steps:
    for _ in step:
        while os.path.exists("compiling"):
            time.sleep(0.01)
        model(torch.ones(1)).mean().backward()
    optimizer.step()
    if run.step == 2:
        logging.getLogger("muster").warning("warning: example")
    if run.step == 5 and run.is_first and not os.path.exists("killed"):
        pathlib.Path("killed").touch()
        print("unfinished line", end="", flush=True)
        os.kill(os.getpid(), 9)
"""

# Internal terms, raw log lines with their microseconds, stacks, and lists.
NOISE = r'(?i)generation|history|world\b|identity|goodput|hashes|shards=|\d\.\d{6}Z|muster_[a-z]+:|stack: |\["'


def muster(launcher: Launcher, *arguments: str) -> str:
    command = [MUSTER, *arguments]
    return subprocess.check_output(command, env=launcher.environment, stderr=subprocess.STDOUT, text=True)


class OutputTest(LauncherTest):
    def output(self, num_ranks, bar):
        launcher = self.launch(
            self.folder(main=SCRIPT),
            "--shards=2",
            f"--nproc={num_ranks}",
            "--detect-ms=20000",
            command=(warm_python(), "main.py"),
            BAR=bar,
        )
        self.assertEqual(launcher.wait(), 0, launcher.read())
        return launcher.read()

    @pytest.mark.full
    def test_recovered_kill_is_one_line_of_its_own_and_no_error(self):
        for num_ranks in (1, 2):
            output = self.output(num_ranks, bar="none")
            self.assertEqual(output.count("killed"), 1, output)
            self.assertNotRegex(output, "error|ERROR|WARN|INFO|resuming")
            self.assertIn("unfinished line\n", output)
            self.assertIn("step 20/20", output)

    def test_tqdm_bar_is_the_only_progress_display(self):
        output = self.output(num_ranks=1, bar="tqdm")
        self.assertNotIn("samples/s", output)
        self.assertIn("\nwarning: example\n", output)

    @pytest.mark.full
    def test_run_with_a_kill_and_a_resume_has_no_internal_terms(self) -> None:
        folder = self.folder(main=SCRIPT)
        outputs = []
        for num_steps in ("8", "12"):
            command = (warm_python(), "main.py", num_steps)
            launcher = self.launch(folder, "--nproc=1", "--detect-ms=20000", command=command, BAR="none")
            self.assertEqual(launcher.wait(), 0, launcher.read())
            outputs.append(launcher.read())
        outputs += [muster(launcher, "show", "job"), muster(launcher, "logs", "job")]
        for output in [*outputs, muster(launcher, "ps")]:
            self.assertNotRegex(output, NOISE)
        self.assertIn("killed by signal 9", outputs[0])
        for output in outputs[1:]:
            self.assertEqual(output.count("resuming"), 1, output)
            self.assertEqual(output.count("the command changed from `8` to `12`"), 1, output)

    @pytest.mark.full
    def test_slow_first_step_is_one_line_without_stacks(self) -> None:
        folder = self.folder(main=SCRIPT)
        (folder / "compiling").touch()
        command = (warm_python(), "main.py", "2")
        launcher = self.launch(folder, "--nproc=1", "--detect-ms=20000", command=command, BAR="none")
        launcher.wait_until(lambda: "the first step is still running" in launcher.read())
        launcher.wait_until(lambda: "stack: end" in muster(launcher, "logs", "job", "--rank=0"))
        (folder / "compiling").unlink()
        self.assertEqual(launcher.wait(), 0, launcher.read())
        for output in (launcher.read(), muster(launcher, "logs", "job")):
            self.assertEqual(output.count("details: muster stacks job"), 1, output)
            self.assertNotRegex(output, f"{NOISE}|stalled")
