"""Published libraries under `--adapt`: each matches two stock processes and survives a kill, or is refused."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
from launcher import MUSTER

PROGRAMS = Path(__file__).with_name("programs")
TIMEOUT_S = 900
# The runs may add gradients in another order.
TOLERANCE = 1e-6
# The bias of attention keys has no effect. Its gradient consists of rounding errors, which Adam amplifies.
NOISE = "key.bias"
VARIABLES = {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "ACCELERATE_USE_CPU": "1"}


def execute(folder, *command, code=0):
    variables = os.environ | VARIABLES | {"MUSTER_STATE": str(folder / ".state"), "HF_HOME": str(folder / ".cache")}
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    result = subprocess.run(command, cwd=folder, env=variables, text=True, timeout=TIMEOUT_S, **streams)
    (folder / "output").write_text(result.stdout)
    assert result.returncode == code, result.stdout[-10_000:]
    return result.stdout


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    execute(folder, os.environ["LIBRARIES_PYTHON"], PROGRAMS / "write_inputs.py")
    return folder


@pytest.fixture
def train(inputs, tmp_path):
    def run(name, program, *options, code=0):
        """Run a program in a new folder, and return its weights and its output."""
        folder = shutil.copytree(inputs, tmp_path / name)
        if name == "killed":
            (folder / "crash").touch()
        library, *arguments = program.split()
        command = [os.environ["LIBRARIES_PYTHON"], PROGRAMS / f"with_{library}.py", *arguments]
        output = execute(folder, MUSTER, "run", "--name=job", "--detect-ms=20000", *options, "--", *command, code=code)
        assert not (folder / "crash").exists()
        return None if code else torch.load(folder / "weights.pt"), output

    return run


def assert_matches_stock_and_survives(train, program, processes):
    adapted, output = train("adapted", program, "--adapt", f"--shards={processes}")
    print(*re.findall(r"\bwarning: .*", output), sep="\n")
    stock, _ = train("stock", program, "--torchrun", "--max-restarts=0", f"--nproc={processes}")
    assert adapted.keys() == stock.keys()
    difference = max(float((adapted[name] - stock[name]).abs().max()) for name in stock if not name.endswith(NOISE))
    print(f"{program}: the largest difference is {difference:.1e}")
    assert difference <= TOLERANCE
    killed, _ = train("killed", program, "--adapt", f"--nproc={processes}")
    torch.testing.assert_close(killed, adapted, atol=0, rtol=0)


@pytest.mark.parametrize(
    "program", ["chemprop", "darts", "flagembedding", "lightly", "neuralforecast", "pytorch_forecasting", "setfit"]
)
def test_library_matches_two_processes_and_survives_a_kill(train, program):
    assert_matches_stock_and_survives(train, program, processes=2)


def test_dataset_with_a_cursor_matches_one_process_and_survives_a_kill(train):
    assert_matches_stock_and_survives(train, "flagembedding --same_dataset_within_batch", processes=1)


@pytest.mark.parametrize(
    ("program", "refusal"),
    [
        ("lightly gather", r"torch.distributed.all_gather at lightly/utils/dist.py:\d+"),
        ("flagembedding --negatives_cross_device", r"torch.distributed.all_gather at FlagEmbedding/"),
        ("flagembedding --same_dataset_within_batch", "training data that is divided by rank"),
    ],
)
def test_option_is_refused_before_the_first_update(train, program, refusal):
    _, output = train("adapted", program, "--adapt", "--shards=2", code=1)
    assert re.search(f"--adapt does not support {refusal}", output), output
    assert not re.search(r"step \d+/", output), output
