"""Streaming libraries through a kill and a resume: the samples, the bits, and the data that is read again."""

import os
import shutil
import subprocess
from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from launcher import MUSTER

PROGRAMS = Path(__file__).with_name("programs")
LENGTH = 1024
# An epoch has 64 steps, with 8 samples of each of two streams.
FAULTS = ("kill at 48", "fail at 112")
MIN_SKIPPED = 48 * 8


def execute(folder, data, *command, code=0):
    variables = os.environ | {
        "HF_HOME": str(folder / ".cache"),
        "HF_HUB_OFFLINE": "1",
        "MUSTER_STATE": str(folder / ".state"),
        "OMP_NUM_THREADS": "1",
        "STREAM_DATA": str(data),
        "STREAM_FAULTS": str(folder.parent),
        "STREAM_READS": str(folder.parent / "reads"),
    }
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    result = subprocess.run(command, cwd=folder, env=variables, text=True, timeout=900, **streams)
    assert result.returncode == code, result.stdout[-10_000:]
    return result.stdout


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("data")
    execute(folder, folder, os.environ["LIBRARIES_PYTHON"], PROGRAMS / "streams.py", "write")
    return folder


@pytest.fixture
def train(data, tmp_path):
    def run(stream, faults=()):
        """Return the weights, the samples of each epoch, the most that a rank has read for one step, and the output."""
        folder = tmp_path / ("disturbed" if faults else "undisturbed")
        folder.mkdir()
        reads = tmp_path / "reads"
        shutil.rmtree(reads, ignore_errors=True)
        reads.mkdir()
        for fault in faults:
            (tmp_path / fault).touch()
        program = [os.environ["LIBRARIES_PYTHON"], PROGRAMS / "train.py", stream]
        command = [MUSTER, "run", "--name=job", "--nproc=2", "--detect-ms=20000", "--", *program]
        output = execute(folder, data, *command, code=1) if faults else ""
        output += execute(folder, data, *command)
        assert not any((tmp_path / fault).exists() for fault in faults)
        totals = [[0, *map(int, path.read_text().split())] for path in reads.glob("*.totals")]
        most_read = max(later - earlier for each in totals for earlier, later in pairwise(each))
        return *torch.load(folder / "result.pt"), most_read, output

    return run


SEEKING = ["litdata_per_shard", "litdata_plain", "litdata_loader", "mosaic_per_shard", "mosaic_own_loader"]
SEEKING += ["mosaic_loader", "torchdata_loader", "torchdata_shared", "datasets_in_order"]
SKIPPING = ["webdataset_seeded", "webdataset_shared", "datasets_shuffled", "datasets_shared"]
RESHUFFLED = ["litdata_plain", "litdata_loader", "mosaic_per_shard", "mosaic_loader", "datasets_shuffled"]
RESHUFFLED += ["datasets_shared", "torchdata_loader", "torchdata_shared"]


@pytest.mark.parametrize("stream", SEEKING + SKIPPING)
def test_kill_and_resume_change_nothing(train, stream):
    weights, epochs, _, output = train(stream)
    assert [sorted(epoch) for epoch in epochs] == [list(range(LENGTH))] * 2
    assert stream not in RESHUFFLED or epochs[0] != epochs[1]
    assert "reproducible" not in output and "exactly" not in output and "second process" not in output, output
    other_weights, other_epochs, most_read, _ = train(stream, FAULTS)
    assert other_epochs == epochs
    torch.testing.assert_close(other_weights, weights, atol=0, rtol=0)
    print(f"{stream}: a takeover has read up to {most_read} samples")
    assert stream in SKIPPING or most_read < MIN_SKIPPED


def test_default_shuffle_of_webdataset_is_named_and_survives(train):
    _, epochs, _, output = train("webdataset_default")
    assert "is not reproducible" in output
    assert [sorted(epoch) for epoch in epochs] == [list(range(LENGTH))] * 2
    _, epochs, most_read, _ = train("webdataset_default", FAULTS)
    repeated = [sum(count > 1 for count in Counter(epoch).values()) for epoch in epochs]
    print(f"a takeover has read up to {most_read} samples, and {repeated} were repeated")
    # Each of up to three takeovers of the two streams may exchange the 32 samples of a buffer.
    assert [len(epoch) for epoch in epochs] == [LENGTH] * 2 and max(repeated) <= 3 * 2 * 32
