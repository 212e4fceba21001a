"""Tests of the job's option for deterministic algorithms."""

from device_case import lines
from gpu_case import GpuCase

LOOP = """
    model = torch.nn.Conv1d(2, 3, 1).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, shards=1)
    for step in run.steps(count=4):
        for _ in step:
            logits = model(torch.ones(1, 2, 5, device="cuda"))
            labels = torch.zeros(1, 5, dtype=torch.long, device="cuda")
            # This kernel for three dimensions has no deterministic version.
            loss = torch.nn.functional.cross_entropy(logits, labels) if run.step > 1 else logits.sum()
            loss.backward()
        optimizer.step()
        report("step", step=run.step + 1)
"""
NOTE = "note: deterministic algorithms are on"


class DeterminismTest(GpuCase):
    def test_error_names_the_option_with_which_the_job_resumes(self):
        folder = self.folder()
        failed = self.run_script(LOOP, 1, folder=folder, code=1)
        self.assertEqual(failed.output.count(NOTE), 1)
        self.assertRegex(failed.output, "does not have a deterministic implementation.*with --no-deterministic")
        resumed = self.run_script(LOOP, 1, "--no-deterministic", folder=folder)
        self.assertEqual([line["step"] for line in lines(resumed, "step")], [3, 4])
        self.assertNotIn(NOTE, resumed.output)
