"""Tests that `muster export` turns the checkpoint of a `muster.Run` job into a file for `load_state_dict`."""

import os
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path

import muster
import torch
from launcher import LONG_DETECT, MUSTER
from test_export import read
from torch import nn
from warm_python import warm_python

PACKAGE = Path(__file__).resolve().parents[1]
EXACT_TYPES = ["float16", "bfloat16", "int64", "int32", "int16", "int8", "uint8", "bool"]


class Model(nn.Module):
    """A model with tied weights, BatchNorm, buffers of many types, and names that a checkpoint uses itself."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(5, 3)
        self.norm = nn.BatchNorm1d(3)
        self.optimizer = nn.Sequential(nn.Linear(3, 3))
        self.head = nn.Linear(3, 5, bias=False)
        self.head.weight = self.table.weight
        self.rest = nn.Parameter(torch.ones(5))
        self.register_buffer("journal", torch.ones(5))
        self.register_buffer("scratch", torch.ones(2), persistent=False)
        for name in EXACT_TYPES:
            self.register_buffer(f"{name}_buffer", torch.tensor([-3, 0, 100]).to(getattr(torch, name)))

    def forward(self, x):
        return self.head(self.optimizer(self.norm(self.table(x)))) * self.rest + self.journal


def train(variant):
    model = Model()
    if variant == "partial":
        model.norm.weight.requires_grad_(False)
        model.register_buffer("wide", torch.zeros(1, dtype=torch.float64))
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    run = muster.Run(model, optimizer)
    for step in run.steps(torch.utils.data.TensorDataset(torch.arange(32) % 5), batch_size=8, epochs=1):
        optimizer.zero_grad()
        for (x,) in step:
            nn.functional.cross_entropy(model(x), x).backward()
        optimizer.step()
    torch.save(model.state_dict(), "expected.pt")


class CheckpointExportTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)

    def muster(self, *arguments, code=0):
        environment = {**os.environ, "MUSTER_STATE": str(self.folder / "state"), "PYTHONPATH": str(PACKAGE)}
        run = subprocess.run([MUSTER, *arguments], cwd=self.folder, env=environment, capture_output=True, text=True)
        self.assertEqual(run.returncode, code, run.stdout + run.stderr)
        return run.stderr

    def train(self, variant):
        self.muster(
            "run", LONG_DETECT, "--name", "x", "--shards", "1", "--", warm_python(), Path(__file__).resolve(), variant
        )
        return torch.load(self.folder / "expected.pt")

    def export(self, source):
        messages = self.muster("export", source, "out.safetensors")
        return read(self.folder / "out.safetensors"), messages

    def test_export_equals_the_state_dict_and_inference_is_refused(self):
        expected = self.train("whole")
        (folder,) = self.folder.glob("state/train/x/checkpoints/x-*")
        for source in ("x", folder):
            found, messages = self.export(source)
            self.assertIn("at step 4", messages)
            self.assertNotIn("warning", messages)
            torch.testing.assert_close(found, dict(expected), rtol=0, atol=0)
            Model().load_state_dict(found, strict=True)
        (self.folder / "rows.csv").write_text("1,2\n")
        for command in (["predict", "x", "rows.csv"], ["evaluate", "x"], ["sample", "x"]):
            self.assertRegex(self.muster(*command, code=2), "muster.Run.*muster export.*load_state_dict")

    def test_missing_and_rounded_tensors_are_named(self):
        expected = self.train("partial")
        found, messages = self.export("x")
        self.assertEqual(expected.keys() ^ found.keys(), {"norm.weight"})
        self.assertRegex(messages, "lacks norm.weight; .*strict=False")
        self.assertIn("wide may be rounded", messages)

    def test_checkpoint_of_release_2_is_exported_with_a_warning(self):
        folder = "muster-released/state/train/loop/checkpoints/loop-ae7e13ca"
        with tarfile.open(PACKAGE.parent / "tests/released/3d7cfbf/state.tar.gz") as archive:
            for member in archive:
                if member.isfile() and member.name.startswith(folder):
                    (self.folder / Path(member.name).name).write_bytes(archive.extractfile(member).read())
        stored = read(next(self.folder.glob("step-*-params-*")))
        found, messages = self.export(self.folder)
        self.assertRegex(messages, "(?s)at step 63.*earlier release")
        expected = {name: tensor for name, tensor in stored.items() if not name.startswith(("optimizer.", "rest"))}
        self.assertTrue(expected)
        torch.testing.assert_close(found, expected, rtol=0, atol=0)


if __name__ == "__main__":
    train(sys.argv[1])
