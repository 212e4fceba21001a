"""Compares the checkpoints and the traces of two jobs."""

import tempfile
from pathlib import Path

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

# A loss of about 8 has an error of 1e-6 in float32, and follows the rounding of the weights.
LOSS_ROUNDING = 1e-4


def _flatten(value, name=""):
    if not isinstance(value, dict):
        return {name: value}
    return {path: leaf for key, item in value.items() for path, leaf in _flatten(item, f"{name}/{key}").items()}


def _load(checkpoint):
    with tempfile.TemporaryDirectory() as folder:
        dcp_to_torch_save(checkpoint, Path(folder, "whole.pt"))
        values = _flatten(torch.load(Path(folder, "whole.pt"), weights_only=False))
    tensors = {name: value.double() for name, value in values.items() if torch.is_tensor(value) and value.numel()}
    return tensors, {name: repr(value) for name, value in values.items() if name not in tensors}


def largest_difference(job, reference, step=8):
    """Compare the tensors of two checkpoints. All other values, such as the loaders' positions, must be equal."""
    tensors, others = _load(job.checkpoint(step))
    expected_tensors, expected_others = _load(reference.checkpoint(step))
    assert any(name.startswith("/dataloader") for name in others), others.keys()
    assert others == expected_others, {name for name, _ in others.items() ^ expected_others.items()}
    assert tensors.keys() == expected_tensors.keys(), tensors.keys() ^ expected_tensors.keys()
    # Unlike Python's `max`, this one returns NaN if there is one.
    return torch.stack([(tensors[name] - expected_tensors[name]).abs().max() for name in tensors]).max().item()


def assert_same_checkpoints(job, reference, steps=(4, 8), tolerance=0):
    differences = {step: largest_difference(job, reference, step) for step in steps}
    assert all(difference <= tolerance for difference in differences.values()), differences


def assert_same_validations(job, reference, tolerance=0):
    """Check that the tracker has got every validation. It may have got one twice."""
    expected = {entry["step"]: entry["value"] for entry in reference.trace("validation loss")}
    actual = [(entry["step"], entry["value"]) for entry in job.trace("validation loss")]
    assert expected and {step for step, _ in actual} == expected.keys(), (actual, expected)
    assert all(abs(loss - expected[step]) <= tolerance for step, loss in actual), (actual, expected)


def assert_no_step_repeated(job):
    """Check that no forward pass belongs to a step that any process has left behind."""
    entries = job.trace("forward", "validation", "save")
    assert entries
    current = 0
    for entry in entries:
        if entry["event"] == "forward":
            assert entry["step"] >= current, f"step {entry['step']} was repeated when step {current} was due"
            current = entry["step"]
        else:
            current = max(current, entry["step"] + 1)
