"""With `--adapt`, a loss that depends on the number of processes or on their batches is that of torchrun."""

import json
from pathlib import Path

import pytest
import torch
import transformers
from transformers_case import RUNNER

SCRIPT = Path(__file__).with_name("losses_unchanged.py")
LOGS = ("loss", "eval_loss")
KILL = {"point": "batch", "step": 1, "only_first": True, "whole_rank": False}
# Only the order of sums differs, but an update is a difference of much larger weights. A wrong count or factor changes
# it by several percent.
TOLERANCE = 1e-3
GROUPS = ("--adapt", "--group-size=2", "--shards=2")
FSDP = {"fsdp": True, "fsdp_config": {"version": 2, "auto_wrap_policy": "NO_WRAP"}}
needs_groups = pytest.mark.skipif(
    transformers.__version__.startswith("4."), reason="replica groups need Transformers 5"
)


def train(folder, *options, ranks=1, kills=(), code=0, **settings):
    outcome = RUNNER.run(folder, [SCRIPT, json.dumps(settings)], ranks, [*options, "--detect-ms=20000"], kills)
    assert (outcome.code, outcome.num_kills) == (code, len(kills)), outcome.output
    return None if code else torch.load(folder / "result"), outcome.output


def assert_matches(adapted, stock, logs=LOGS):
    assert (adapted["update"] - stock["update"]).norm() < TOLERANCE * stock["update"].norm()
    for name in logs:
        assert stock[name]
        assert adapted[name] == pytest.approx(stock[name], rel=TOLERANCE), name


def compare_with_torchrun(folder, processes=2, logs=LOGS, **settings):
    stock, _ = train(folder / "stock", "--torchrun", "--max-restarts=0", ranks=processes, **settings)
    adapted, output = train(folder / "adapted", "--adapt", f"--shards={processes}", **settings)
    assert_matches(adapted, stock, logs)
    return adapted, output


def assert_survives_a_kill(folder, expected, processes=2, **settings):
    killed, _ = train(folder / "killed", "--adapt", f"--shards={processes}", ranks=2, kills=[KILL], **settings)
    torch.testing.assert_close(killed, expected, atol=0, rtol=0)


@pytest.mark.full
def test_boxes_are_counted_over_all_shards_through_a_kill(tmp_path):
    adapted, output = compare_with_torchrun(tmp_path, task="detection")
    assert output.count("warning:") == output.count("sums over all processes") == 1
    assert_survives_a_kill(tmp_path, adapted, task="detection")


@pytest.mark.full
def test_counting_changes_no_random_numbers_with_loader_processes(tmp_path):
    settings = {"task": "detection", "model_options": {"dropout": 0.2}, "dataloader_num_workers": 1, "bf16": True}
    expected, _ = train(tmp_path / "alone", "--adapt", "--shards=3", **settings)
    assert_survives_a_kill(tmp_path, expected, processes=3, **settings)


@pytest.mark.full
def test_masks_are_counted_over_all_shards_through_a_kill(tmp_path):
    # Validation uses BatchNorm's statistics, which Muster averages over the shards.
    adapted, _ = compare_with_torchrun(tmp_path, processes=3, logs=["loss"], task="segmentation", learning_rate=1e-5)
    assert_survives_a_kill(tmp_path, adapted, processes=3, task="segmentation", learning_rate=1e-5)


@pytest.mark.full
def test_boxes_are_counted_in_a_compiled_model(tmp_path):
    stock, _ = train(tmp_path / "stock", "--torchrun", "--max-restarts=0", ranks=2, task="only_loss", max_steps=1)
    settings = {"task": "only_loss", "max_steps": 1, "torch_compile_backend": "eager"}
    adapted, _ = train(tmp_path / "adapted", "--adapt", "--shards=2", **settings)
    assert_matches(adapted, stock)


@pytest.mark.full
def test_boxes_are_counted_with_all_reduce(tmp_path):
    pytest.importorskip("transformers.loss.loss_lw_detr")
    compare_with_torchrun(tmp_path, task="all_reduce")


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "message"),
    [
        ("negatives", "does not support torch.distributed."),
        ("unrepeatable", "its value changes when the batch is computed again"),
    ],
)
def test_collective_that_cannot_be_reproduced_is_refused_in_the_first_step(tmp_path, task, message):
    _, output = train(tmp_path, "--adapt", "--shards=2", task=task, code=1)
    assert message in output
    assert " at transformers/" in output
    assert "'loss'" not in output


def test_model_that_ignores_the_number_of_labels_is_multiplied_by_the_processes(tmp_path):
    compare_with_torchrun(tmp_path, task="speech")


@pytest.mark.full
@pytest.mark.parametrize(
    "settings",
    [
        {"average_tokens_across_devices": False},
        {"function": "squares"},
        {"trainer": "Doubled"},
        {"trainer": "WithoutCount"},
        {"trainer": "TwoTerms", "function": "squares_per_label", "processes": 3},
    ],
    ids=lambda settings: "-".join(map(str, settings.values())),
)
def test_own_loss_has_the_stock_scale(tmp_path, settings):
    compare_with_torchrun(tmp_path, task="speech", **settings)


@pytest.mark.full
@needs_groups
def test_replica_groups_multiply_by_the_members_of_all_groups(tmp_path):
    stock, _ = train(tmp_path / "stock", "--torchrun", "--max-restarts=0", ranks=4, task="classification")
    adapted, _ = train(tmp_path / "adapted", *GROUPS, ranks=2, task="classification", **FSDP)
    assert_matches(adapted, stock)


@pytest.mark.full
@needs_groups
def test_sum_over_several_replica_groups_is_refused(tmp_path):
    _, output = train(tmp_path, *GROUPS, ranks=2, task="detection", code=1, **FSDP)
    assert "--adapt does not support accelerate.utils.reduce at transformers/loss/" in output
    assert "'loss'" not in output
