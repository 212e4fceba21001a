"""The example in examples/megatron on the stand-in's GPUs, beside Megatron's usual loop under torchrun."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
import torch
from launcher import MUSTER

PROGRAMS = Path(__file__).with_name("programs")
EXAMPLE = Path(__file__).resolve().parents[3] / "examples/megatron"
SMALL = ["--layers=2", "--width=32", "--length=16", "--batch-size=8", "--micro-batch-size=2", "--lr=0.01", "--steps=6"]

FLOAT32 = {"TransformerConfig": {"bf16": False, "params_dtype": "float32", "pipeline_dtype": "float32"}}
NO_OVERLAP = {"DistributedDataParallelConfig": {"overlap_grad_reduce": False, "overlap_param_gather": False}}
EXPERTS = {"num_moe_experts": 4, "add_bias_linear": False, "moe_aux_loss_coeff": 0.01}


def kill(point, step, whole_rank=False):
    return {"point": point, "step": step, "only_first": False, "whole_rank": whole_rank}


def torchrun(num_ranks):
    options = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    return [os.environ["LIBRARIES_PYTHON"], "-m", "torch.distributed.run", *options, f"--nproc-per-node={num_ranks}"]


def in_groups(num_ranks, group_size, *options):
    sizes = [f"--nproc={num_ranks}", f"--group-size={group_size}"]
    return [MUSTER, "run", "--name=job", "--detect-ms=20000", *sizes, *options, "--", os.environ["LIBRARIES_PYTHON"]]


def execute(folder, launcher, script, *arguments, overrides=None, kills=(), code=0):
    markers = folder / ".kills"
    markers.mkdir(parents=True, exist_ok=True)
    variables = os.environ | {
        "KILLS": json.dumps(kills),
        "KILLS_FOLDER": str(markers),
        "MUSTER_STATE": str(folder / ".state"),
        "OVERRIDES": json.dumps(overrides or {}),
        # Megatron compiles some functions to Triton's kernels, which the stand-in cannot run.
        "TORCH_COMPILE_DISABLE": "1",
    }
    command = [*launcher, PROGRAMS / "instrumented.py", script, *SMALL, *arguments]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    result = subprocess.run(command, cwd=folder, env=variables, text=True, timeout=900, **streams)
    (folder / "log").write_text(result.stdout)
    assert result.returncode == code, result.stdout[-10_000:]
    assert len(list(markers.iterdir())) >= len(kills), result.stdout[-10_000:]
    return result.stdout


def train(folder, launcher, *arguments, **options):
    output = execute(folder, launcher, EXAMPLE / "pretrain.py", *arguments, **options)
    assert "falling back" not in output and "warning: " not in output, output
    return output


def tensors(folder):
    """Return each rank's weights, main weights and moments."""
    assert (folder / "megatron-gpt/.metadata").exists()
    ranks = [torch.load(path) for path in sorted(folder.glob("rank*.pt"))]
    assert ranks and all(ranks)
    return ranks


def assert_equal_bits(folder, other):
    torch.testing.assert_close(tensors(folder), tensors(other), atol=0, rtol=0)


@pytest.mark.parametrize(
    ("arguments", "overrides"),
    [
        pytest.param(["--tensor-parallel=2"], {}, id="tensor"),
        pytest.param(["--pipeline-parallel=2"], {}, id="pipeline"),
        pytest.param([], {}, id="data"),
        pytest.param([], FLOAT32 | NO_OVERLAP, id="data-float32"),
        pytest.param([], {"TransformerConfig": EXPERTS}, id="data-experts"),
    ],
)
def test_kills_leave_the_bits_of_torchrun(tmp_path, arguments, overrides):
    output = execute(tmp_path / "stock", torchrun(2), PROGRAMS / "stock.py", *arguments, overrides=overrides)
    losses = [float(loss) for loss in re.findall(r"^loss (\S+)$", output, re.M)]
    assert losses[-1] < losses[0] - 0.5
    kills = [kill("backward", 2), kill("update", 4, whole_rank=True)]
    train(tmp_path / "killed", in_groups(2, 2), *arguments, overrides=overrides, kills=kills)
    assert_equal_bits(tmp_path / "killed", tmp_path / "stock")


def test_two_groups_with_dropout_and_kills_equal_one_undisturbed_group(tmp_path):
    arguments = ["--dropout=0.1"]
    train(tmp_path / "one", in_groups(2, 2, "--shards=2"), *arguments)
    train(tmp_path / "two", in_groups(4, 2), *arguments, kills=[kill("backward", 2), kill("save", 6)])
    assert_equal_bits(tmp_path / "two", tmp_path / "one")


def test_two_groups_train_like_data_parallelism(tmp_path):
    execute(tmp_path / "stock", torchrun(1), PROGRAMS / "stock.py", "--steps=2", overrides=FLOAT32)
    train(tmp_path / "groups", in_groups(2, 1), "--steps=2", overrides=FLOAT32)
    # The micro-batches are added in another order. Adam's steps are about 0.01.
    torch.testing.assert_close(tensors(tmp_path / "groups"), tensors(tmp_path / "stock"), atol=1e-4, rtol=0)


def test_checkpoint_resumes_only_in_its_layout(tmp_path):
    train(tmp_path, in_groups(2, 2), "--tensor-parallel=2")
    output = execute(tmp_path, in_groups(2, 2), EXAMPLE / "pretrain.py", "--steps=8", code=1)
    assert "tp1-pp1" in output or "tp2-pp1" in output, output


def test_buffer_that_changes_is_refused_before_the_first_update(tmp_path):
    bias = {"moe_router_enable_expert_bias": True, "moe_router_score_function": "sigmoid"}
    overrides = {"TransformerConfig": EXPERTS | bias}
    output = execute(tmp_path, in_groups(1, 1), EXAMPLE / "pretrain.py", "--steps=1", overrides=overrides, code=1)
    assert re.search(r"cannot protect training that changes the buffer \S+expert_bias", output), output


@pytest.mark.parametrize("is_in_group", [False, True])
def test_programs_that_would_lose_state_are_refused(tmp_path, is_in_group):
    launcher = in_groups(1, 1) if is_in_group else torchrun(1)
    # Muster fails a program that ends without training.
    output = execute(tmp_path, launcher, PROGRAMS / "refused.py", code=1 if is_in_group else 0)
    errors = dict(re.findall(r"refused (\w+): (.*)", output))
    expected = {
        "chained": "Megatron's ChainedOptimizer",
        "distributed": "Megatron's DistributedOptimizer",
        "scheduler": "Megatron's OptimizerParamScheduler",
        **dict.fromkeys(["inner", "unwrapped", "wrapper", "model"], "is in main_grad"),
    }
    for case, text in expected.items():
        assert text in errors[case] and "examples/megatron" in errors[case]
    for setting in ("loss_scale", "fp16", "use_distributed_optimizer"):
        assert "cannot protect" in errors[setting] and setting in errors[setting]
