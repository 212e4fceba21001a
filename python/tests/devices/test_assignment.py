"""Tests that a rank keeps its GPU, whatever its program does with ``CUDA_VISIBLE_DEVICES``."""

import os
import subprocess
import sys

import pytest
from device_case import lines
from gpu_case import GpuCase, write_script
from launcher import MUSTER
from local_cluster import Cluster, private_environment

LOOP = """
    exec(os.environ["SELECTION"])
    model = torch.nn.Linear(2, 1).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in muster.Run(model, optimizer, shards=2).steps(count=1):
        for _ in step:
            model.bias.sum().backward()
        optimizer.step()
    report("used", gpu=gpu_standin.current_gpu())
"""
TORCHRUN_SCRIPT = """
    exec(os.environ["SELECTION"])
    report("used", gpu=gpu_standin.current_gpu())
"""
NOTE = "note: ignoring the program's CUDA_VISIBLE_DEVICES=0,1"


def selecting(value):
    return f"os.environ['CUDA_VISIBLE_DEVICES'] = {value}"


class AssignmentTest(GpuCase):
    def used_gpus(self, source, selection, *options):
        outcome = self.run_script(source, 2, *options, SELECTION=selection, CUDA_VISIBLE_DEVICES="5,6")
        return sorted(line["gpu"] for line in lines(outcome, "used")), outcome.output

    def test_script_that_lists_its_gpus_trains_on_the_assigned_ones(self):
        gpus, output = self.used_gpus(LOOP, selecting("'0,1'"))
        self.assertEqual(gpus, [5, 6])
        self.assertEqual(output.count(NOTE), 1, output)
        self.assertNotIn("copied to the host", output)

    @pytest.mark.full
    def test_variable_of_a_shell_is_corrected_too(self):
        folder = self.folder()
        write_script(folder, LOOP)
        shell = ["sh", "-c", 'CUDA_VISIBLE_DEVICES=0,1 "$0" main.py', sys.executable]
        variables = os.environ | {"SELECTION": "", "CUDA_VISIBLE_DEVICES": "5,6", "MUSTER_STATE": str(folder / "state")}
        command = [MUSTER, "run", "--nproc=2", "--shards=2", "--detect-ms=20000", "--", *shell]
        output = subprocess.check_output(command, cwd=folder, env=variables, stderr=subprocess.STDOUT, text=True)
        gpus = sorted(line["gpu"] for line in lines(output, "used"))
        self.assertEqual(gpus, [5, 6])
        self.assertIn(NOTE, output)

    @pytest.mark.full
    def test_torchrun_script_selects_among_the_gpus_of_its_job(self):
        selection = selecting("os.environ['LOCAL_RANK']")
        gpus, output = self.used_gpus(TORCHRUN_SCRIPT, selection, "--torchrun", "--device=cuda")
        self.assertEqual(gpus, [5, 6])
        self.assertNotIn("note: ignoring", output)

    @pytest.mark.full
    def test_hidden_gpus_stay_hidden(self):
        gpus, _ = self.used_gpus(TORCHRUN_SCRIPT, selecting("'0,1'"), "--torchrun", "--device=cpu")
        self.assertEqual(gpus, [-1, -1])

    @pytest.mark.full
    def test_spare_needs_a_gpu_of_its_own(self):
        outcome = self.run_script(LOOP, 2, "--spares=1", SELECTION="", CUDA_VISIBLE_DEVICES="5,6,7")
        self.assertEqual(len({line["gpu"] for line in lines(outcome, "used")} & {5, 6, 7}), 2)
        outcome = self.run_script(LOOP, "gpu", "--spares=1", SELECTION="", CUDA_VISIBLE_DEVICES="5,6,7")
        self.assertIn("running on 2 ranks", outcome.output)
        outcome = self.run_script(LOOP, 2, "--spares=1", code=2, SELECTION="", CUDA_VISIBLE_DEVICES="5,6")
        self.assertIn("--spares needs a GPU for each rank and each spare (3)", outcome.output)

    def test_model_on_another_gpu_is_refused(self):
        selection = "os.putenv('CUDA_VISIBLE_DEVICES', '0')"
        outcome = self.run_script(LOOP, 1, code=1, SELECTION=selection, CUDA_VISIBLE_DEVICES="5")
        self.assertRegex(outcome.output, r"the model is on cuda:0 \(GPU-.*01\), but this rank's GPU is GPU-.*06")


class NodeTest(GpuCase):
    """Jobs with ``--nodes`` on a cluster whose worker offers the GPUs 5 and 6."""

    def setUp(self):
        self.root = self.folder()
        environment = private_environment(self.folder(), CUDA_VISIBLE_DEVICES="5,6")
        self.cluster = self.enterContext(Cluster([MUSTER], environment, cwd=self.root))
        self.cluster.up()

    def submit(self, source):
        """Return the job's log."""
        write_script(self.root, source)
        self.cluster.run("submit", "--nodes=1", "--", sys.executable, "main.py")
        return self.cluster.run("logs", "main", "--until-end", code=None, stderr=subprocess.STDOUT)

    @pytest.mark.full
    def test_program_selects_by_number_or_by_position(self):
        source = """
            seen = [os.environ["CUDA_VISIBLE_DEVICES"]]
            for value in ("7", "1,0", "6"):
                os.environ["CUDA_VISIBLE_DEVICES"] = value
                seen.append(os.environ["CUDA_VISIBLE_DEVICES"])
            print("seen", *seen, "used", torch.ones(1, device="cuda").item(), gpu_standin.current_gpu())
        """
        self.assertIn("seen 5,6 5,6 6,5 6 used 1.0 6", self.submit(source))

    @pytest.mark.full
    def test_gpu_of_another_job_is_refused(self):
        log = self.submit("os.putenv('CUDA_VISIBLE_DEVICES', '0,1'); torch.ones(1, device='cuda')")
        self.assertRegex(log, "includes GPU-.*01, which is not assigned to this job")
