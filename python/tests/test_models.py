"""Tests that models moved between Muster and PyTorch give the same predictions."""

import json
import os
import re
import runpy
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from launcher import MUSTER
from torch import Tensor, nn
from warm_python import warm_python

ROOT = Path(__file__).resolve().parents[2]
DIGITS = np.loadtxt(ROOT / "examples/digits/digits.csv.gz", delimiter=",")[:300]
IMAGES = torch.tensor(DIGITS[:, :64] / 16).float().view(-1, 1, 8, 8)
TABLE = "data.source=digits.csv data.shape=[1,8,8] data.scale=16"
# Settings for a single step that leaves every parameter unchanged.
NO_OP_STEP = "train.steps=1 optimizer.kind=sgd optimizer.learning_rate=1e-30"


class ModelExchangeTest(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        self.example = runpy.run_path(str(ROOT / "examples/pytorch/exported.py"))
        np.savetxt(self.folder / "digits.csv", DIGITS, "%d", ",")
        (self.folder / "job.toml").touch()
        torch.manual_seed(0)

    def command(self, *arguments: str) -> str:
        environment = {**os.environ, "MUSTER_STATE": str(self.folder / "state")}
        done = subprocess.run(arguments, cwd=self.folder, env=environment, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def muster(self, line: str) -> list[Any]:
        return [json.loads(record) for record in self.command(MUSTER, *line.split(), "--json").splitlines()]

    def train(self, settings: str) -> None:
        self.muster("train job.toml --nproc 1 --fresh --set name=a --set " + " --set ".join(settings.split()))

    def exported(self) -> Any:
        self.command(MUSTER, "export", "a", "model.safetensors", "--pytorch")
        return self.example["load"](str(self.folder / "model.safetensors"))

    def save(self, tensors: dict[str, Tensor]) -> None:
        from safetensors.numpy import save_file

        arrays = {name: values.contiguous().numpy() for name, values in tensors.items()}
        save_file(arrays, self.folder / "theirs.safetensors")

    def check_predictions(self, model: nn.Module) -> None:
        rows = self.muster("predict a digits.csv --probabilities")
        ours = torch.tensor([list(row["probabilities"].values()) for row in rows])
        torch.testing.assert_close(ours, model(IMAGES).softmax(1), rtol=0, atol=1e-5)

    def check_text(self, model: nn.Module) -> None:
        rows = self.muster("sample a --prompt And --tokens 30")
        tokens = torch.tensor([*b"And", *(row["token"] for row in rows)])
        theirs = model(tokens[:-1], {}).softmax(1)[2:].gather(1, tokens[3:, None])[:, 0]
        torch.testing.assert_close(torch.tensor([row["probability"] for row in rows]), theirs, rtol=0, atol=1e-5)

    @pytest.mark.full
    def test_classifier_predictions_match_pytorch(self) -> None:
        for family in ["mlp model.hidden=[64,64]", "cnn", "lstm", "resnet model.width=4"]:
            with self.subTest(family):
                self.train(f"model.family={family} {TABLE} train.steps=60 optimizer.learning_rate=0.01")
                self.check_predictions(self.exported()[0])

    def test_job_starts_from_pytorch_weights(self) -> None:
        plain = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        for model, family in [(plain, "mlp model.rename=1=fc1,3=fc2"), (self.example["Lstm"]([8, 8], 64, 10), "lstm")]:
            with self.subTest(family):
                self.save({f"module.{name}": values for name, values in model.half().state_dict().items()})
                self.train(f"model.family={family} model.from=theirs.safetensors {TABLE} {NO_OP_STEP}")
                self.check_predictions(model.float())

    def test_gpt_matches_pytorch_and_imports_the_gpt2_layout(self) -> None:
        (self.folder / "text").symlink_to(ROOT / "examples/gpt2/genesis.txt")
        job = "model.family=gpt model.layers=2 model.heads=2 model.width=32 model.context=32 data.source=text"
        self.train(f"{job} train.steps=60 optimizer.learning_rate=0.01")
        model, _ = self.exported()
        self.check_text(model)
        self.save(
            {
                f"transformer.{name}": tensor.t() if ".c_" in name else tensor
                for name, tensor in model.state_dict().items()
            }
        )
        self.train(f"{job} model.from=theirs.safetensors {NO_OP_STEP}")
        self.check_text(model)

    def test_documented_script_gives_the_same_predictions(self) -> None:
        self.train("model.family=mlp data.source=digits.csv data.standardize=true train.steps=30")
        self.command(MUSTER, "export", "a", "model.safetensors")
        np.savetxt(self.folder / "new.csv", DIGITS[:, :64], "%d", ",", header="pixels")
        script = re.findall(r"```python\n(.*?)```", (ROOT / "docs/reference/models.md").read_text(), re.DOTALL)[0]
        ours = [row["class"] for row in self.muster("predict a digits.csv")]
        self.assertEqual(self.command(warm_python(), "-c", script).split(), ours)
