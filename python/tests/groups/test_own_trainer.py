"""The API for trainers: summed gradients, a step's counts, counters, and checkpoints of the program's own."""

import ast
import shutil
from pathlib import Path

import muster
import pytest
import torch
from script_runner import ScriptRunner
from torch.testing import assert_close

TRAINER = Path(__file__).with_name("own_trainer.py")
RUNNER = ScriptRunner("torch", "torch.distributed.fsdp", "torch._dynamo")
GROUPS_OF_ONE = ["--group-size=1", "--shards=6"]


def kill(point, step):
    return {"point": point, "step": step, "only_first": point != "forward", "whole_rank": False}


def train(folder, *arguments, ranks=0, options=(), kills=()):
    outcome = RUNNER.run(folder, [TRAINER, *arguments], ranks, options, kills)
    assert outcome.code == 0, outcome.output
    assert outcome.num_kills == len(kills), outcome.output
    assert "warning:" not in outcome.output, outcome.output
    assert "falling back" not in outcome.output, outcome.output
    return torch.load(folder / "result.pt"), outcome.output


def assert_equal(left, right):
    assert_close(left, right, rtol=0, atol=0)


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return train(tmp_path_factory.mktemp("reference"), "reference")[0]


@pytest.fixture(scope="module")
def lone_group(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lone")
    return train(folder, ranks=1, options=GROUPS_OF_ONE)[0], folder / "checkpoint.pt"


@pytest.mark.full
def test_groups_compute_what_one_process_does_and_keep_their_bits_through_kills(tmp_path, reference, lone_group):
    kills = [kill("count", 1), kill("forward", 3), kill("save", 4)]
    result, output = train(tmp_path, ranks=2, options=GROUPS_OF_ONE, kills=kills)
    # Only the order of float32 additions differs. Integers are compared exactly.
    assert_close(result, reference)
    assert_equal(result, lone_group[0])
    assert_equal(torch.load(tmp_path / "checkpoint.pt")["model"], torch.load(lone_group[1])["model"])
    assert output.count("begin\n") <= 1


def test_lone_group_continues_an_own_checkpoint_once_and_repeats_its_first_update(tmp_path, lone_group):
    shutil.copy(lone_group[1], tmp_path)
    result, output = train(tmp_path, ranks=1, options=GROUPS_OF_ONE, kills=[kill("update", 1)])
    assert_equal(result, lone_group[0])
    assert output.count("begin\n") == 1
    assert "completed at step 4" in output


def test_second_group_gets_the_state_that_the_first_has_loaded(tmp_path, lone_group):
    shutil.copy(lone_group[1], tmp_path)
    result, output = train(tmp_path, ranks=2, options=GROUPS_OF_ONE, kills=[kill("forward", 2)])
    assert_equal(result, lone_group[0])
    assert "disagree" not in output, output


def test_repeated_command_recomputes_the_first_steps_with_their_counts(lone_group):
    _, output = train(lone_group[1].parent, ranks=1, options=GROUPS_OF_ONE)
    assert "already complete" in output


def test_ranks_without_groups_continue_a_checkpoint_with_the_bits_of_one_process(tmp_path, reference):
    alone, _ = train(tmp_path)
    assert_close(alone, reference)
    result, output = train(tmp_path, ranks=2, kills=[kill("forward", 2)])
    assert_equal(result, alone)
    assert "completed at step 4" in output


@pytest.mark.full
def test_sharded_groups_sum_over_their_members_too(tmp_path, reference):
    options = ["--group-size=2", "--shards=3"]
    result, _ = train(tmp_path / "calm", "fsdp", ranks=2, options=options)
    assert_close(result, reference)
    killed, _ = train(tmp_path / "killed", "fsdp", ranks=4, options=options, kills=[kill("update", 5)])
    assert_equal(killed, result)


def test_adapter_of_torchtitan_imports_only_the_public_api():
    folder = Path(muster.__file__).parent / "_adapt/torchtitan"
    # `__init__` only waits for the import of the trainer.
    files = sorted(set(folder.glob("*.py")) - {folder / "__init__.py"})
    assert len(files) > 3
    for file in files:
        for node in ast.walk(ast.parse(file.read_text())):
            place = f"{file.name}:{getattr(node, 'lineno', 0)}"
            if isinstance(node, ast.Import):
                assert not any(alias.name.startswith("muster.") for alias in node.names), place
            elif isinstance(node, ast.ImportFrom):
                is_own = node.module.startswith("muster._adapt.torchtitan")
                assert not node.level and (is_own or not node.module.startswith("muster")), place
            elif isinstance(node, ast.Attribute) and ast.unparse(node.value) == "muster":
                assert node.attr in muster.__all__, place
            elif isinstance(node, ast.Attribute) and file.name != "_internals.py":
                is_private = node.attr.startswith("_") and not node.attr.endswith("__")
                assert not is_private or ast.unparse(node.value) == "self", place
