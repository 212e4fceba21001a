"""Tests what ``muster run`` prints for a program with a progress bar that is killed."""

from launcher import LauncherTest
from warm_python import warm_python

SCRIPT = """
import logging, os, pathlib, sys
import muster, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer)
steps = run.steps(count=20)
if os.environ["BAR"] == "tqdm":
    import tqdm
    steps = tqdm.tqdm(steps, total=20)
for step in steps:
    for _ in step:
        model(torch.ones(1)).mean().backward()
    optimizer.step()
    if run.step == 2:
        logging.getLogger("muster").warning("warning: example")
    if run.step == 5 and run.is_first and not os.path.exists("killed"):
        pathlib.Path("killed").touch()
        print("unfinished line", end="", flush=True)
        os.kill(os.getpid(), 9)
"""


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
