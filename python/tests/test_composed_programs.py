"""Seeded programs end with the weights and the files of one undisturbed run under ``python``, whatever happens to them.

``PROGRAM_SEEDS=0:200`` selects other seeds.
"""

import gzip
import os
import random
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import torch
from composed_programs import STEPS_PER_EPOCH, compose
from launcher import MUSTER, TIMEOUT_S, with_default_detect
from warm_python import warm_python

NUM_EPOCHS = 2


def read(path):
    """Return what a file holds. A log may repeat the lines of a step, and of the code around the loop."""
    if path.is_symlink():
        return os.readlink(path)
    if path.is_dir():
        return "folder"
    if path.suffix == ".pt":
        return {name: tensor.tolist() for name, tensor in torch.load(path).items()}
    if path.suffix == ".db":
        with closing(sqlite3.connect(path)) as database:
            return database.execute("select * from rows order by step").fetchall()
    contents = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    if ".log" not in path.suffixes:
        return contents
    lines = contents.splitlines()
    return list(dict.fromkeys(line for line in lines if line != b"done")), lines[-1:]


def files(folder):
    paths = (path for path in folder.rglob("*") if "muster-replaced" not in path.parts and path.name != "train.py")
    return {str(path.relative_to(folder)): read(path) for path in paths}


class Project:
    def __init__(self, root, program):
        self.folder = root / "project"
        self.events = root / "events"
        self.folder.mkdir(parents=True)
        self.events.mkdir()
        (self.folder / "train.py").write_text(program)
        (self.folder / "numbers.txt").write_text("1 2 3 4")
        # A warm interpreter is outside the sandbox in which Muster checks a finished job, and so are its commands.
        self.python = root / "python"
        cold = (
            f'[ "$MUSTER_SANDBOX" ] && exec {sys.executable} "$@"\n'
            if re.search("subprocess\\.|rm -|mkdir -", program)
            else ""
        )
        self.python.write_text(f'#!/bin/sh\n{cold}exec {warm_python()} "$@"\n')
        self.python.chmod(0o755)
        self.variables = {"MUSTER_STATE": str(root / "state"), "PYTHONDONTWRITEBYTECODE": "1"}

    def run(self, *launcher, epochs=NUM_EPOCHS, code=0):
        command = [*launcher, self.python, "train.py", str(epochs)]
        options = {"cwd": self.folder, "env": os.environ | self.variables, "timeout": TIMEOUT_S}
        result = subprocess.run(command, capture_output=True, text=True, **options)
        print("$", *command, f"\n{result.stdout}{result.stderr}")
        assert result.returncode == code

    def muster_run(self, **options):
        self.run(MUSTER, *with_default_detect("run", "--name=job", "--"), **options)

    def append(self, line):
        with open(self.folder / "train.py", "a") as file:
            print(line, file=file)


def disturb_and_train(project, generator):
    """Train with kills, comments, a fault from which the user resumes, and a shorter first command."""
    steps = generator.sample(range(NUM_EPOCHS * STEPS_PER_EPOCH), k=3)
    for step in steps[: generator.randint(0, 2)]:
        event = generator.choice(["kill", "comment and kill"])
        (project.events / f"{generator.choice(['batch', 'update'])}-{step}").write_text(event)
    start = generator.choice(["whole", "fault", "shorter"])
    if start == "fault":
        (project.events / f"batch-{steps[2]}").write_text("fault")
        project.muster_run(code=1)
    elif start == "shorter":
        project.muster_run(epochs=1)
    project.muster_run()
    assert not list(project.events.iterdir())


def repeat(project, generator):
    change = generator.choice([None, None, "nothing", "comment", "print", "deleted model"])
    if change == "comment":
        project.append("# the baseline")
    elif change == "print":
        project.append("print('finished')")
    elif change == "deleted model":
        (project.folder / "out" / "model.safetensors").unlink()
    if change:
        project.muster_run()


def check_seed(root, seed):
    generator = random.Random(seed)
    program = compose(generator)
    print(program)
    oracle = Project(root / "python", program)
    oracle.run()
    project = Project(root / "muster", program)
    disturb_and_train(project, generator)
    assert files(project.folder) == files(oracle.folder)
    repeat(project, generator)
    assert files(project.folder) == files(oracle.folder)


@pytest.fixture(autouse=True)
def package(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).resolve().parents[1]))


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_program_ends_as_under_python(tmp_path, seed):
    check_seed(tmp_path, seed)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(*map(int, os.environ.get("PROGRAM_SEEDS", "4:40").split(":"))))
def test_many_programs(tmp_path, seed):
    check_seed(tmp_path, seed)
