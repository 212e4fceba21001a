"""Runs the PyTorch commands of the guides to GPUs and to sharded models on the stand-in."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import torch
from device_case import DeviceCase
from launcher import MUSTER
from safetensors.torch import load_file
from script_runner import TIMEOUT_S
from warm_python import warm_python

ROOT = Path(__file__).resolve().parents[3]
GPUS = (ROOT / "docs/guides/gpus.md").read_text()
SHARDED_MODELS = (ROOT / "docs/guides/sharded-models.md").read_text()

BEFORE_LOOP = """
import muster, torch, torch.nn.functional as F
torch.manual_seed(0)
def Model():
    return torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.Dropout(0.1), torch.nn.Linear(64, 3))
data = torch.utils.data.TensorDataset(torch.randn(16, 4), torch.arange(16) % 3)
loader = torch.utils.data.DataLoader(data, batch_size=8, shuffle=True, pin_memory=True, num_workers=1)
"""
AFTER_LOOP = """
run.export("model.safetensors")
"""


def commands(page, pattern):
    """Return the arguments of the page's commands that match a pattern."""
    return [shlex.split(line, comments=True)[1:] for line in re.findall(rf"^muster {pattern}.*", page, re.M)]


@pytest.mark.full
class GuideTest(DeviceCase):
    def muster(self, folder, arguments, program=(), code=0, **variables):
        """Run a command, with a preloaded interpreter and ``program`` in place of its script."""
        if program:
            arguments = [*arguments[:-1], "--", warm_python("torch", "torch.distributed"), *program]
        variables = os.environ | {"MUSTER_STATE": str(folder / "state"), **variables}
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        result = subprocess.run(
            [MUSTER, *arguments], cwd=folder, env=variables, text=True, timeout=TIMEOUT_S, **streams
        )
        self.assertEqual(result.returncode, code, result.stdout)
        self.assertNotRegex(result.stdout, "NCCL violation|copied to the host")
        return result.stdout

    def train_on_two_gpus(self, arguments, code=0):
        folder = self.folder()
        loop = re.search(r"```python\n(.*?)```", GPUS, re.DOTALL)[1]
        (folder / "train.py").write_text(BEFORE_LOOP + loop + AFTER_LOOP)
        return folder, self.muster(folder, arguments, ["train.py"], code, STANDIN_GPUS="2")

    def test_all_options_for_gpus_give_the_same_weights(self):
        results = []
        for arguments in commands(GPUS, r"run .*train\.py"):
            with self.subTest(arguments):
                if "cpu" in arguments:
                    self.assertRegex(self.train_on_two_gpus(arguments, code=1)[1], "CUDA|GPU")
                else:
                    # One of the commands has a single rank, which would get a single shard.
                    folder, _ = self.train_on_two_gpus(["run", "--shards=2", *arguments[1:]])
                    results.append(load_file(folder / "model.safetensors"))
        self.assertGreaterEqual(len(results), 6)
        for weights in results:
            torch.testing.assert_close(weights, results[0], atol=0, rtol=0)

    def test_loop_passes_the_check(self):
        _, output = self.train_on_two_gpus(["check", "train.py"])
        self.assertNotIn("skipped", output)

    def test_cost_of_determinism_is_measured(self):
        (arguments,) = commands(GPUS, "bench")
        _, output = self.train_on_two_gpus([*arguments[:-1], "--warmup=2", "--steps=4", "train.py"])
        self.assertRegex(output, "(?i)deterministic algorithms")

    def test_sharded_llama_is_checked_trained_and_exported(self):
        program = [ROOT / "examples/pytorch/llama.py", "--steps=4"]
        # Groups of two stand for those of eight, and the example's batch size is not a multiple of 12.
        sizes = {"8": "2", "16": "4", "12": "8"}
        found = commands(SHARDED_MODELS, "(?:run|check)")
        self.assertEqual(len(found), 7)
        for arguments in found:
            with self.subTest(arguments):
                folder = self.folder()
                extra = ["--name=llama", "--detect-ms=20000"] if arguments[0] == "run" else []
                command, *options = (sizes.get(argument, argument) for argument in arguments)
                self.muster(folder, [command, *extra, *options], program)
        trained = load_file(folder / "llama.safetensors")
        (folder / "llama.safetensors").unlink()
        for arguments in commands(SHARDED_MODELS, "export"):
            self.muster(folder, arguments)
        torch.testing.assert_close(load_file(folder / "llama.safetensors"), trained, atol=0, rtol=0)
        self.assertTrue(list(folder.glob("exported/*.safetensors")))
