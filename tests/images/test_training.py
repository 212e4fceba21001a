"""Trains in an image that has Python and PyTorch, but no Muster."""

import re
import shutil
import sys
from pathlib import Path

import pytest
from machine import wait_until
from registry import push

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(__file__).with_name("programs")
QUICKSTART = re.search(r"```python\n(.*?)```", (ROOT / "docs/getting-started/quickstart.md").read_text(), re.DOTALL)[1]


@pytest.fixture(scope="module")
def image(shared_machine):
    push(shared_machine.registry, "torch", has_python=True)
    return f"--image={shared_machine.registry}/torch"


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("quickstart", []),
        ("resident", ["--state-location=device"]),
        ("ddp", []),
        ("trainer", ["--adapt", "--shards=2"]),
        ("fsdp", ["--group-size=2", "--shards=2"]),
    ],
)
def test_kill_in_an_image_keeps_the_weights_of_a_run_without_one(machine, image, name, options):
    project = machine.project
    shutil.copytree(PROGRAMS, project, dirs_exist_ok=True)
    for copy in ["quickstart", "resident"]:
        (project / f"{copy}.py").write_text(QUICKSTART)
    options = ["--nproc=2", *options]
    command = ["run", "--detect-ms=20000", *options, "--", sys.executable, f"{name}.py", "plain.safetensors"]
    machine.muster(*command, prefix=[], PYTHONPATH=str(ROOT / "python"), **machine.admin)
    expected = (project / "plain.safetensors").read_bytes()
    (project / "plain.safetensors").unlink()

    (project / "crash").touch()
    machine.run_on_cluster(name, image, *options, "--", f"{name}.py", "killed.safetensors")
    assert not (project / "crash").exists()
    assert (project / "killed.safetensors").read_bytes() == expected


def test_replay_runs_in_the_image_and_changes_no_file(machine, image):
    data = machine.create_folder("replayed-data")
    header = "import os; assert os.system('cat /etc/only-in-image >> starts; echo >> /data/starts') == 0\n"
    (machine.project / "replayed.py").write_text(header + QUICKSTART)
    machine.muster("run", "--detect-ms=20000", image, f"--mount={data}:/data", "replayed.py", "model.safetensors")
    assert "identical" in machine.muster("replay", "replayed", "--step=5")
    assert (machine.project / "starts").read_text() == "in the image\n"
    assert (data / "starts").read_text() == "\n"


@pytest.mark.parametrize("command", [["check"], ["bench", "--warmup=2", "--steps=2"]])
def test_check_and_bench_run_in_the_image(machine, image, command):
    data = machine.create_folder(f"{command[0]}-data")
    header = "import os; assert os.system('cat /etc/only-in-image > written; echo > /data/written') == 0\n"
    (machine.project / "checked.py").write_text(header + QUICKSTART)
    machine.muster(*command, image, f"--mount={data}:/data", "checked.py", "model.safetensors")
    assert [path.name for path in [*machine.project.iterdir(), *data.iterdir()]] == ["checked.py"]


def test_stacks_show_the_program_but_not_the_runtime(machine, image):
    source = "import time\nimport torch\ndef wait_here():\n    print('awake')\n    time.sleep(600)\nwait_here()"
    (machine.project / "stuck.py").write_text(source)
    machine.muster("submit", image, "--", "stuck.py")
    wait_until(lambda: "awake" in machine.muster("logs", "stuck"))
    stacks = machine.muster("stacks", "stuck")
    machine.muster("cancel", "stuck")
    assert "wait_here" in stacks and "Apptainer" not in stacks and "muster-container" not in stacks


def test_prompts_reach_every_rank_of_a_local_run(machine, image):
    (machine.project / "ask.py").write_text("print(input('name? ').upper())")
    assert machine.muster("run", "--nproc=2", image, "ask.py", stdin="typed\n").count("TYPED") == 2
