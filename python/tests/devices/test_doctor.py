"""Runs ``muster doctor --pytorch`` on the stand-in."""

import os
import subprocess
import sys

import pytest
from launcher import MUSTER

# Changes one bit of one gradient in the first process of each job that gets there, as faulty hardware would.
CORRUPTING_HOOK = """
import json, os, gpu_standin
gpu_standin.install()
def plan():
    return json.loads(os.environ.get("MUSTER_PROGRAM_PLAN", "{}"))
if "socket" in plan() and "DEVICE" in os.environ:
    import torch
    def corrupt(gradient):
        changed = gradient.clone()
        changed.view(torch.int32).view(-1)[0] ^= 1 << 20
        return changed
    def watch(module, inputs, output):
        marker = f"corrupted-{plan()['submission_id']}"
        if isinstance(module, torch.nn.Linear) and output.requires_grad and not os.path.exists(marker):
            open(marker, "w").close()
            output.register_hook(corrupt)
    torch.nn.modules.module.register_module_forward_hook(watch)
"""


def doctor(folder, *arguments, **variables):
    environment = os.environ | {"PYTHON_EXEC": sys.executable, **variables}
    command = [MUSTER, "doctor", "--pytorch", *arguments]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(command, cwd=folder, env=environment, text=True, **streams)


def statuses(report):
    rows = [line.split(" | ") for line in report.read_text().splitlines() if line.startswith("| ")]
    return [row[1] for row in rows[1:]]


def test_machine_without_a_gpu_is_reported(tmp_path):
    result = doctor(tmp_path, CUDA_VISIBLE_DEVICES="")
    assert (result.returncode, list(tmp_path.iterdir())) == (1, []), result.stdout
    assert "sees no GPU, so nothing was checked" in result.stdout


def test_interpreter_without_pytorch_is_named(tmp_path):
    (tmp_path / "torch.py").write_text("raise ImportError('no torch')")
    result = doctor(tmp_path)
    assert result.returncode == 1
    assert f"{sys.executable} cannot run the check: no torch; install PyTorch" in result.stdout


@pytest.mark.full
def test_report_that_cannot_be_written_is_refused_before_training(tmp_path):
    result = doctor(tmp_path, "missing/report.md")
    assert result.returncode == 2
    assert result.stdout.startswith("error: cannot write missing/report.md"), result.stdout


@pytest.mark.full
def test_all_checks_pass_on_two_gpus(tmp_path):
    result = doctor(tmp_path, STANDIN_GPUS="2")
    report = tmp_path / "muster-gpu-report.md"
    assert list(tmp_path.iterdir()) == [report], result.stdout
    assert (result.returncode, statuses(report)) == (0, ["ok"] * 7), report.read_text()
    assert "NCCL violation" not in report.read_text()
    assert all(name in result.stdout for name in ("DDP ", "Muster with --no-deterministic ", " MiB"))


@pytest.mark.full
def test_corrupted_gradient_fails_each_comparison(tmp_path):
    (tmp_path / "hook").mkdir()
    (tmp_path / "hook/sitecustomize.py").write_text(CORRUPTING_HOOK)
    path = os.pathsep.join([str(tmp_path / "hook"), os.environ["PYTHONPATH"]])
    result = doctor(tmp_path, "report.md", STANDIN_GPUS="1", PYTHONPATH=path)
    expected = ["FAIL", "FAIL", "FAIL", "skipped", "ok", "skipped", "skipped"]
    assert (result.returncode, statuses(tmp_path / "report.md")) == (1, expected), result.stdout
    assert result.stdout.count("differs from that of one process") == 3
