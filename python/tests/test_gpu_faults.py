"""Tests the GPUs of ``muster.Run`` programs against the stand-in for NVML.

The programs compute on the CPU, and raise the errors that PyTorch raises on a GPU.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from launcher import MUSTER, TIMEOUT_S, LauncherTest
from warm_python import warm_python

NVML = max(Path(MUSTER).parent.glob("build/muster-standin-nvml/*/out/*.so"), key=os.path.getmtime, default=Path())
ECC_ERROR = "CUDA error: uncorrectable ECC error encountered"

# At step 5, the ranks on the GPUs in FAILING raise ERROR, or abort with it. At PAUSE, all wait for the file `go`.
PROGRAM = """
import os, sys, time
import muster, torch

gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "")
print("device", gpu, os.environ.get("LOCAL_RANK"), flush=True)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
data = torch.utils.data.TensorDataset(torch.randn(96, 4))
run = muster.Run(model, optimizer, shards=8)
for step in run.steps(data, batch_size=8, epochs=1):
    for (inputs,) in step:
        if run.step == 5 and gpu[-1:] in list(os.environ.get("FAILING", "")):
            if "ABORT" in os.environ:
                print("terminate called after throwing\\n  what():  " + os.environ["ERROR"], file=sys.stderr)
                os.abort()
            raise RuntimeError(os.environ["ERROR"] + "\\nCUDA kernel errors might be asynchronously reported")
        while run.step == int(os.environ.get("PAUSE", -1)) and not os.path.exists("go"):
            open("paused", "w").close()
            time.sleep(0.01)
        model(inputs).square().mean().backward()
    optimizer.step()
"""


class GpuTest(LauncherTest):
    undisturbed_hash = None

    def start(self, num_gpus, *options, **variables):
        folder = self.folder(main=PROGRAM)
        (folder / "libnvidia-ml.so.1").symlink_to(NVML.resolve(strict=True))
        libraries = os.pathsep.join(filter(None, [str(folder), os.environ.get("LD_LIBRARY_PATH")]))
        standin = {"STANDIN_GPUS": str(num_gpus), "STANDIN_MACHINE": str(os.getpid()), "STANDIN_FAULTS": str(folder)}
        command = (warm_python(), "main.py")
        return self.launch(folder, *options, command=command, LD_LIBRARY_PATH=libraries, **standin, **variables)

    def events(self, launcher):
        lines = launcher.read("state/train/job/coordinator/events/job.jsonl").splitlines()
        return [json.loads(line) for line in lines]

    def nodes(self, launcher):
        (announcement,) = (launcher.folder / "state" / "running").iterdir()
        address = re.search(r"127\.0\.0\.1:\d+", announcement.read_text()).group()
        return subprocess.check_output([MUSTER, "nodes", "--coordinator", address], text=True, timeout=TIMEOUT_S)

    def assert_undisturbed(self, launcher):
        self.assertEqual(launcher.wait(), 0, launcher.read())
        if GpuTest.undisturbed_hash is None:
            reference = self.start(1, "--shards", "8", "--device", "cpu")
            self.assertEqual(reference.wait(), 0, reference.read())
            self.assertIn("device  None", reference.read())
            GpuTest.undisturbed_hash = self.events(reference)[-1]["arena_hash"]
        finished = self.events(launcher)[-1]
        self.assertEqual((finished["arena_hash"], finished["history"]), (GpuTest.undisturbed_hash, 1))

    def assert_own_gpus(self, launcher, num_ranks):
        self.assert_undisturbed(launcher)
        gpus = re.findall(r"device GPU-[-\da-f]+(\d) 0$", launcher.read(), re.MULTILINE)
        self.assertEqual(sorted(map(int, gpus)), list(range(1, num_ranks + 1)), launcher.read())

    def assert_survives_ecc_error(self, *options, **variables):
        """Check a job on three GPUs. Without variables that make the program fail, the driver reports the error."""
        launcher = self.start(3, "--nproc", "gpu", "--shards", "8", *options, PAUSE="8", **variables)
        launcher.wait_until((launcher.folder / "paused").exists)
        if not variables:
            (launcher.folder / "1.ecc").touch()
        launcher.wait_until(lambda: "is faulty" in self.nodes(launcher))
        self.assertRegex(self.nodes(launcher), r"\nworker-1/cuda:1 \(GPU-\S+02\) is faulty: .*uncorrectable ECC error")
        (launcher.folder / "go").touch()
        self.assert_own_gpus(launcher, 3)
        world = [event for event in self.events(launcher) if event["event"] == "generation"][-1]
        self.assertEqual(world["world_size"], 2)
        self.assertIn("cuda:1 is faulty", world["reason"])

    def test_job_survives_an_ecc_error_that_the_program_raises(self):
        self.assert_survives_ecc_error(FAILING="2", ERROR=ECC_ERROR)

    @pytest.mark.full
    def test_job_survives_an_ecc_error_that_the_driver_reports(self):
        self.assert_survives_ecc_error()

    @pytest.mark.full
    def test_job_survives_an_ecc_error_that_aborts_the_program(self):
        self.assert_survives_ecc_error(FAILING="2", ERROR=ECC_ERROR, ABORT="1")

    @pytest.mark.full
    def test_job_with_device_resident_state_survives_an_ecc_error(self):
        self.assert_survives_ecc_error("--state-location", "device", FAILING="2", ERROR=ECC_ERROR)
        self.assert_survives_ecc_error("--state-location", "device")

    @pytest.mark.full
    def test_each_rank_gets_its_own_gpu(self):
        self.assert_own_gpus(self.start(8, "--nproc", "gpu", "--shards", "8"), 8)
        self.assert_own_gpus(self.start(8, "--nproc", "2"), 2)

    @pytest.mark.full
    def test_slurm_tasks_divide_the_gpus(self):
        for step, accessible in enumerate([["0,1,2,3,4,5,6,7"] * 2, ["0,1,2,3", "4,5,6,7"]]):
            slurm = {"STEP_NUM_TASKS": 2, "JOB_ID": os.getpid(), "STEP_ID": step, "LAUNCH_NODE_IPADDR": "127.0.0.1"}
            tasks = []
            for task in range(2):
                slurm.update(PROCID=task, LOCALID=task)
                variables = {f"SLURM_{name}": str(value) for name, value in slurm.items()}
                options = ("--nproc", "gpu", "--shards", "8")
                tasks.append(self.start(8, *options, STANDIN_ACCESSIBLE=accessible[task], **variables))
            self.assert_own_gpus(tasks[0], 8)
            self.assertEqual(tasks[1].wait(), 0, tasks[1].read())

    @pytest.mark.full
    def test_ranks_without_a_gpu_of_their_own_get_a_warning(self):
        launcher = self.start(1, "--nproc", "2", "--shards", "8")
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertIn("no GPUs of their own, because there is only 1 GPU", launcher.read())

    @pytest.mark.full
    def test_error_of_unknown_cause_ends_the_job_without_removing_a_gpu(self):
        launcher = self.start(1, "--shards", "8", FAILING="1", ERROR="CUDA error: unspecified launch failure")
        self.assertEqual(launcher.wait(), 1, launcher.read())
        self.assertRegex(launcher.read(), "5 consecutive attempts .*unspecified launch failure")
        self.assertNotIn("faulty", launcher.read())

    @pytest.mark.full
    def test_run_saves_a_checkpoint_when_too_few_gpus_are_left(self):
        launcher = self.start(2, "--nproc", "2:2", "--shards", "8", FAILING="2", ERROR=ECC_ERROR)
        self.assertEqual(launcher.wait(), 1, launcher.read())
        checkpoints = [event["step"] for event in self.events(launcher) if event["event"] == "checkpoint"]
        self.assertGreaterEqual(checkpoints[-1], 5, launcher.read())

    @pytest.mark.full
    def test_program_errors_fail_the_job_and_no_gpu(self):
        for error, expected in [
            ("CUDA error: device-side assert triggered", "device-side assert triggered (main.py, line"),
            ("CUDA out of memory. Tried to allocate 2.00 GiB", "use smaller micro-batches"),
        ]:
            launcher = self.start(2, "--nproc", "gpu", "--shards", "8", FAILING="12", ERROR=error)
            self.assertEqual(launcher.wait(), 1, launcher.read())
            self.assertIn(expected, self.events(launcher)[-1]["reason"])
            self.assertNotIn("faulty", launcher.read())

    @pytest.mark.full
    def test_run_ends_when_its_last_gpu_fails(self):
        launcher = self.start(1, "--shards", "8", FAILING="1", ERROR=ECC_ERROR)
        self.assertEqual(launcher.wait(), 1, launcher.read())
        self.assertRegex(launcher.read(), "error: too few healthy GPUs are left .*cuda:0 .*ECC")
